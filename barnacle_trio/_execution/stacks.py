"""Converts between a `Failure` and the Erlang stack trace in which ``erpc`` carries it."""

from dataclasses import replace
from typing import Any

from barnacle_trio.etf import Atom
from .failure import MAX_FRAME_CHARS, MAX_FRAMES, MAX_REASON_CHARS, Failure, Frame

_PYTHON = Atom("python")
_FILE = Atom("file")
_LINE = Atom("line")
_SOURCE = Atom("source")
_FAILURE = Atom("failure")
_FRAMES = Atom("frames")
_CALL = Atom("call")

_MAX_SCANNED_ENTRIES = 200


def to_stack(failure: Failure) -> list[Any]:
    """Convert a failure to an Erlang stack trace, innermost frame first.

    Details that fit neither the error reason nor the frames, such as the exception's cause, are
    attached to the first Python entry.
    """
    stack: list[Any] = []
    if failure.erlang is not None:
        if isinstance(failure.erlang.stack, (list, tuple)):
            stack = list(failure.erlang.stack)
        if failure.node is None:  # The function created this error itself, with its own stack.
            return stack
        stack = [entry for entry in stack if not _is_python_entry(entry)]

    entries = [_to_entry(frame) for frame in reversed(failure.frames)]
    has_details = failure.cause or failure.members or failure.node or failure.raised
    if has_details or len(failure.message) > MAX_REASON_CHARS:
        if entries:
            entries[0][-1].append(_details_item(failure))
        else:
            entries.append(details_entry(failure))
    return stack + entries


def details_entry(failure: Failure) -> tuple[Atom, Atom, int, list[Any]]:
    """Return a dummy Erlang stack entry that carries a failure's details, except its traceback."""
    return _PYTHON, _CALL, 0, [_details_item(failure)]


def _details_item(failure: Failure) -> tuple[Atom, Any]:
    return _FAILURE, replace(failure, frames=()).to_term()


def from_stack(reason: Any, stack: Any) -> Failure | None:
    """Rebuild a `Failure` from an Erlang error reason and the stack trace that `to_stack` made.

    Return None if the error did not come from a Python node.
    """
    if type(stack) is not list:
        return None

    details: Any = None
    frames = []
    for entry in stack[:_MAX_SCANNED_ENTRIES]:
        match entry:
            case (module, Atom(function), _, list(items)):
                location = dict(item for item in items[:_MAX_SCANNED_ENTRIES] if _is_pair(item))
                details = location.get(_FAILURE, details)
                if module is _PYTHON and (file := _from_charlist(location.get(_FILE))):
                    line = location.get(_LINE)
                    frames.append((file, line, function.encode(), location.get(_SOURCE)))

    match reason:
        case (Atom("python_error"), bytes(type_name), bytes(text)) if details is None:
            details = {Atom("type"): type_name, Atom("message"): text}
    if type(details) is not dict:
        return None
    return Failure.from_term({**details, _FRAMES: frames[:MAX_FRAMES][::-1]})


def _to_entry(frame: Frame) -> tuple[Atom, Atom, int, list[Any]]:
    # Erlang and Elixir expect the file as a list of code points.
    file = [ord(char) for char in frame.file.encode(errors="replace").decode()]
    source = frame.source.encode(errors="replace")
    function = Atom(frame.function.encode(errors="replace").decode())
    return _PYTHON, function, 0, [(_FILE, file), (_LINE, frame.line), (_SOURCE, source)]


def _from_charlist(term: Any) -> bytes:
    try:
        return "".join(map(chr, term[:MAX_FRAME_CHARS])).encode(errors="replace")
    except TypeError, ValueError, LookupError, OverflowError:
        return b""


def _is_pair(item: Any) -> bool:
    return type(item) is tuple and len(item) == 2 and type(item[0]) is Atom


def _is_python_entry(entry: Any) -> bool:
    match entry:
        case (module, _, 0, [(key, _), *_]):
            return module is _PYTHON and key in (_FILE, _FAILURE)
    return False
