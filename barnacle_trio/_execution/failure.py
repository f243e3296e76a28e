"""An exception from user code, captured as plain data where it was raised."""

import linecache
import traceback
from contextvars import Context, ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from barnacle_trio._base.errors import ProcessExit, RemoteError, message_with_advice, printable
from barnacle_trio._base.formatting import cut_middle
from barnacle_trio._base.user_code import Contained
from barnacle_trio.etf import Atom, Limits

MAX_REASON_CHARS = 1000  # of the message in ``{python_error, Type, Text}``
MAX_MESSAGE_CHARS = 4000
MAX_FRAME_CHARS = 200  # of each string in a frame, and of a type name
MAX_NODE_CHARS = 255
MAX_FRAMES = 30  # per exception; the innermost frames are kept
MAX_EXCEPTIONS = 10  # in one failure, including causes and the members of groups
# Details share a message with other terms, so they stay well within the limits of every node.
DETAILS_LIMITS = Limits(max_bytes=1024 * 1024, max_depth=100, max_elements=20_000)

PYTHON_ERROR = Atom("python_error")

_TYPE = Atom("type")
_MESSAGE = Atom("message")
_FRAMES = Atom("frames")
_CAUSE = Atom("cause")
_MEMBERS = Atom("members")
_NODE = Atom("node")
_RAISED = Atom("raised")
_NOTE = Atom("note")

_OWN_MODULES = ("barnacle_trio._execution.", "barnacle_trio._calls.remote.", "barnacle_trio._base.")
_FAILURE_ATTRIBUTE = "_barnacle_failure"  # Set by `Failure.attach_to`.
_CONTEXT_ATTRIBUTE = "_barnacle_context"  # Set by `attach_context`.

# True while the exception of a call that has ended is logged.
is_logging_failure = ContextVar("is logging failure", default=False)


class Frame(NamedTuple):
    """One entry of a traceback."""

    file: str
    line: int
    function: str
    source: str


class ErlangError(NamedTuple):
    """The Erlang kind and reason of a `RemoteError` or `ProcessExit` that user code raised."""

    kind: str
    reason: Any
    stack: Any = ()
    is_process_exit: bool = False


class DeclaredError(Contained):
    """Wraps an exception whose class the remote function declares in its ``raises`` option.

    ``term`` is the exception as an Erlang term, from which the caller rebuilds it. If the exception
    could not be converted, ``term`` is None and ``note`` says why.
    """

    def __init__(self, error: BaseException, term: Any = None, note: str = "") -> None:
        super().__init__(error)
        self.term = term
        self.note = note


@dataclass(slots=True)
class Failure:
    """An exception as plain data. Executors return it in place of a result.

    Attributes:
      type_name: the name of the exception's class, with its module unless it is a builtin.
        It is empty if the failure only explains an Erlang reason, such as ``undef``.
      message: the result of `message_with_advice`, shortened in the middle if it is long.
      frames: the traceback, outermost frame first.
      cause: the exception's cause or context.
      members: the members of an exception group.
      node: the node where the error began, if that is another node.
      raised: the term from which a caller can rebuild the exception; see `DeclaredError`.
      note: why ``raised`` is None although the exception's class is declared in ``raises``.
      passed_on_as: set if the function propagated an error from a nested remote call. The other
        fields then describe the original error, and this has the type and message of the local
        exception, which `python_error` uses.
      erlang: set if the exception was a `RemoteError` or a `ProcessExit`.
      exception: the exception itself, for logs and local callers. Remote callers never depend on
        it. It keeps the function's local variables alive, so prefer `take_exception`.
    """

    type_name: str
    message: str
    frames: tuple[Frame, ...] = ()
    cause: Failure | None = None
    members: tuple[Failure, ...] = ()
    node: str | None = None
    raised: Any = None
    note: str = ""
    passed_on_as: tuple[str, str] | None = None
    erlang: ErlangError | None = None
    exception: BaseException | None = field(default=None, compare=False, repr=False)

    def __str__(self) -> str:
        return ": ".join(filter(None, (self.type_name, self.message)))

    @staticmethod
    def capture(error: BaseException) -> Failure:
        """Convert an exception to a `Failure`. Exception groups of one member are unwrapped."""
        if isinstance(error, DeclaredError):
            note = cut_middle(error.note, MAX_REASON_CHARS)
            return replace(Failure.capture(error.error), raised=error.term, note=note)
        if isinstance(error, Contained):
            error = error.error

        inner = sole_exception(error)
        if isinstance(inner, Contained):
            inner = inner.error

        erlang = None
        if isinstance(error, RemoteError):
            erlang = ErlangError(error.kind, error.reason, error.stack)
        elif isinstance(inner, ProcessExit):
            kind = "exit" if inner is error else "error"
            erlang = ErlangError(kind, inner.reason, is_process_exit=True)

        return _describe(inner, set(), erlang, error)

    @property
    def is_listed(self) -> bool:
        """Whether the function lists the exception in ``raises``, even if it could not be sent."""
        return self.raised is not None or bool(self.note)

    @property
    def kind(self) -> str:
        """The class of the error in Erlang: ``"error"``, ``"exit"`` or ``"throw"``."""
        return "error" if self.erlang is None else self.erlang.kind

    @property
    def reason(self) -> Any:
        """The Erlang error reason to send to the caller.

        If it comes from a user's `RemoteError` or `ProcessExit`, it may not be encodable.
        """
        return self.python_error if self.erlang is None else self.erlang.reason

    @property
    def exit_reason(self) -> Any:
        """The exit reason for a process whose handler raised this exception."""
        if self.erlang is not None and self.erlang.is_process_exit:
            return self.erlang.reason
        return self.python_error

    @property
    def python_error(self) -> tuple[Atom, bytes, bytes]:
        """The term ``{python_error, Type, Text}``."""
        type_name, message = self.passed_on_as or (self.type_name, self.message)
        return (
            PYTHON_ERROR,
            _to_binary(type_name),
            _to_binary(cut_middle(message, MAX_REASON_CHARS)),
        )

    def take_exception(self) -> BaseException | None:
        """Return and clear `exception`, so that the locals in its traceback can be freed."""
        exception = self.exception
        self.exception = None
        return exception

    def as_exception(self) -> Exception:
        """Return and clear `exception`, in a form that is safe to raise.

        An exception such as `SystemExit`, which is not an `Exception` and could end the program, is
        wrapped in `Contained`.
        """
        exception = self.take_exception() or RuntimeError(str(self))
        return exception if isinstance(exception, Exception) else Contained(exception)

    def format(self) -> str:
        """Return the traceback, with causes and members of groups, much as Python prints it."""
        lines = []
        if self.cause is not None:
            lines += [self.cause.format(), "", "The above exception led to this one:", ""]

        if self.frames:
            lines.append("Traceback (most recent call last):")
        for file, line, function, source in self.frames:
            lines.append(printable(f'  File "{file}", line {line}, in {function}'))
            if source:
                lines.append(printable(f"    {source}"))
        lines.append("\n    ".join(map(printable, str(self).split("\n"))))

        for number, member in enumerate(self.members, 1):
            lines.append(f"  +-- {number} of {len(self.members)}")
            lines += [f"  | {line}" for line in member.format().split("\n")]
        return "\n".join(lines)

    def attach_to(self, error: BaseException) -> None:
        """Store this remote failure on ``error``, the local exception that is raised for it.

        If a served function lets ``error`` propagate, its caller then gets the original traceback
        too.
        """
        vars(error)[_FAILURE_ATTRIBUTE] = self

    def to_term(self) -> dict[Atom, Any]:
        """Return the type, message and traceback as an Erlang map, without `kind` and `reason`."""
        term: dict[Atom, Any] = {
            _TYPE: _to_binary(self.type_name),
            _MESSAGE: _to_binary(self.message),
            _FRAMES: [
                (_to_binary(file), line, _to_binary(function), _to_binary(source))
                for file, line, function, source in self.frames
            ],
        }
        if self.cause is not None:
            term[_CAUSE] = self.cause.to_term()
        if self.members:
            term[_MEMBERS] = [member.to_term() for member in self.members]
        if self.node is not None:
            term[_NODE] = _to_binary(self.node)
        if self.raised is not None:
            term[_RAISED] = self.raised
        if self.note:
            term[_NOTE] = _to_binary(self.note)
        return term

    @staticmethod
    def from_term(term: Any) -> Failure | None:
        """Parse a map that a peer created with `to_term`. Return None for any other term.

        Unknown keys and malformed parts are ignored, and the limits of this module apply.
        """
        return _read(term, [])


def remote_error(
    kind: str, reason: Any, stack: Any = (), *, node: str | None, failure: Failure | None
) -> RemoteError:
    """Build the `RemoteError` for a call that failed on ``node``.

    ``kind``, ``reason`` and ``stack`` are the parts of the Erlang error. ``failure`` adds the
    Python message and traceback, if the node sent them.
    """
    error = RemoteError(kind, reason, stack, node=node)
    if failure is None:
        return error

    error.node = failure.node or node
    if failure.type_name == (error.type_name or ""):  # Otherwise, it only repeats the reason.
        error.message = failure.message
    replace(failure, node=error.node).attach_to(error)

    if failure.frames or failure.cause or failure.members:
        error.traceback = failure.format()
        # Sentry shows `message` and the notes instead of `str(error)`, and may cut off the end.
        origin = f"{failure.type_name or 'The error'} was raised on {error.node or 'another node'}"
        error.add_note(f"\n{printable(origin)}:\n{error.traceback}")
    if failure.note:
        error.add_note(printable(failure.note))
    return error


def attached_failure(error: BaseException) -> Failure | None:
    """Return the remote failure that `Failure.attach_to` stored on ``error``, or None."""
    failure: Failure | None = vars(error).get(_FAILURE_ATTRIBUTE)
    return failure


def attach_context(error: BaseException, context: Context) -> None:
    """Store a call's `contextvars` context on its exception, unless one is already stored.

    The exception is later logged in that context, so that log filters see values such as a request
    id. A field of `Failure` would come too late: when an executor catches the exception, the call's
    span and Sentry scope have been left.
    """
    vars(error).setdefault(_CONTEXT_ATTRIBUTE, context)


def take_context(error: BaseException, default: Context) -> Context:
    """Return a context in which to log ``error``, and remove the one that `attach_context` stored.

    It is a copy of the stored context, or else of ``default``, with `is_logging_failure` set.
    """
    context: Context = vars(error).pop(_CONTEXT_ATTRIBUTE, default).copy()
    context.run(is_logging_failure.set, True)
    return context


def sole_exception(error: BaseException) -> BaseException:
    """Unwrap exception groups that have only one member."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def _describe(
    error: BaseException,
    seen: set[int],
    erlang: ErlangError | None = None,
    exception: BaseException | None = None,
) -> Failure:
    seen.add(id(error))

    remote = attached_failure(error)
    if remote is not None:  # The error is passed on, so its traceback continues on another node.
        frames = (*extract_frames(error, skip=("barnacle_trio.",)), *remote.frames)
        return replace(
            remote,
            frames=frames[-MAX_FRAMES:],
            # A rebuilt exception was declared by the inner function, not by the one that fails now.
            raised=remote.raised if isinstance(error, RemoteError) else None,
            passed_on_as=(_type_name(type(error)), cut_middle(_message(error), MAX_MESSAGE_CHARS)),
            erlang=erlang,
            exception=exception,
        )

    def is_wanted(other: BaseException) -> bool:
        return id(other) not in seen and len(seen) < MAX_EXCEPTIONS

    members: tuple[Failure, ...] = ()
    if isinstance(error, BaseExceptionGroup):
        members = tuple(_describe(inner, seen) for inner in error.exceptions if is_wanted(inner))

    earlier = error.__cause__
    if earlier is None and not error.__suppress_context__:
        earlier = error.__context__
    cause = _describe(earlier, seen) if earlier is not None and is_wanted(earlier) else None

    return Failure(
        type_name=_type_name(type(error)),
        message=cut_middle(_message(error), MAX_MESSAGE_CHARS),
        frames=extract_frames(error),
        cause=cause,
        members=members,
        node=error.node if isinstance(error, RemoteError) else None,
        erlang=erlang,
        exception=exception,
    )


def _type_name(cls: type) -> str:
    if cls.__module__ == "builtins":
        return cls.__qualname__
    return f"{cls.__module__}.{cls.__qualname__}"


def _message(error: BaseException) -> str:
    try:
        return message_with_advice(error)
    except BaseException:  # noqa: ASYNC103 - a user's __str__ can raise anything
        return "<exception str() failed>"  # noqa: ASYNC104 - see above


def extract_frames(error: BaseException, skip: tuple[str, ...] = _OWN_MODULES) -> tuple[Frame, ...]:
    """Return an exception's traceback, omitting modules whose names start with one of ``skip``."""
    entries = [
        (frame.f_code, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if not str(frame.f_globals.get("__name__")).startswith(skip)
    ]
    return tuple(
        Frame(
            file=code.co_filename[-MAX_FRAME_CHARS:],
            line=line or 0,
            function=code.co_name[:MAX_FRAME_CHARS],
            source=linecache.getline(code.co_filename, line or 0).strip()[:MAX_FRAME_CHARS],
        )
        for code, line in entries[-MAX_FRAMES:]
    )


def _read(term: Any, seen: list[object]) -> Failure | None:
    if type(term) is not dict or len(seen) >= MAX_EXCEPTIONS:
        return None
    if type(term.get(_TYPE)) is not bytes:
        return None
    seen.append(term)

    frames = []
    for entry in _as_list(term.get(_FRAMES))[-MAX_FRAMES:]:
        match entry:
            case (bytes(file), int(line), bytes(function), bytes(source)) if 0 <= line < 2**31:
                frames.append(Frame(_to_text(file), line, _to_text(function), _to_text(source)))

    members = [_read(member, seen) for member in _as_list(term.get(_MEMBERS))[:MAX_EXCEPTIONS]]
    return Failure(
        type_name=_to_text(term[_TYPE]),
        message=_to_text(term.get(_MESSAGE), MAX_MESSAGE_CHARS),
        frames=tuple(frames),
        cause=_read(term.get(_CAUSE), seen),
        members=tuple(member for member in members if member is not None),
        node=_to_text(term.get(_NODE), MAX_NODE_CHARS) or None,
        raised=term.get(_RAISED),
        note=_to_text(term.get(_NOTE), MAX_REASON_CHARS),
    )


def _as_list(term: Any) -> list[Any]:
    return term if type(term) is list else []


def _to_binary(text: str) -> bytes:
    return text.encode("utf-8", "replace")


def _to_text(term: Any, max_chars: int = MAX_FRAME_CHARS) -> str:
    if type(term) is not bytes:
        return ""
    return term[: 4 * max_chars].decode("utf-8", "replace")[:max_chars]
