"""The group leader (I/O server) of remote calls. It writes their output to this node's log.

Erlang code that prints waits for a reply from its group leader, so it would hang without one. See
"The Erlang I/O Protocol" in OTP's "stdlib".

A BEAM node also forwards each logger event to the node of the group leader, and its own default
handler then skips the event (the ``remote_gl`` filter). If not logged here, the event is lost.
"""

import logging
import re
import reprlib
from typing import Any

import trio

from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.rates import TokenBucket
from barnacle_trio._beam.protocol import control
from barnacle_trio.etf import Atom, ImproperList, Pid
from .router import Processes

logger = logging.getLogger("barnacle_trio.io")

MAX_LINES_PER_SECOND = 100  # For all peers together. Further lines are only counted.
MAX_REQUEST_CHARACTERS = 16 * 1024
MAX_LINE_CHARACTERS = 400

OK = Atom("ok")
ERROR = Atom("error")
EOF = Atom("eof")
ENOTSUP = Atom("enotsup")
IO_REPLY = Atom("io_reply")
LOGGER_PROXY = Atom("logger_proxy")  # The registered name to which logger events are forwarded.

# Erlang's log levels. The others are logged as INFO.
_LEVELS = {
    "emergency": logging.CRITICAL,
    "alert": logging.CRITICAL,
    "critical": logging.CRITICAL,
    "error": logging.ERROR,
    "warning": logging.WARNING,
    "debug": logging.DEBUG,
}
_DEVICE_OPTIONS = [(Atom("binary"), True), (Atom("encoding"), Atom("unicode"))]


class OutputDevice:
    """A group leader that writes everything that is printed to it to the log."""

    def __init__(self, processes: Processes) -> None:
        self.pid = processes.identifiers.make_pid()
        self._processes = processes
        self._rate_limit = TokenBucket(
            MAX_LINES_PER_SECOND, 1 / MAX_LINES_PER_SECOND, trio.current_time()
        )
        self._suppressed_lines = 0
        processes.serve(self.pid, self._on_io_request)
        processes.serve(LOGGER_PROXY, self._on_log_event)

    def _on_io_request(self, peer: NodeName, message: Any) -> None:
        match message:
            case (Atom("io_request"), Pid() as sender, reply_as, request) if (
                sender.node.name == peer
            ):
                result, text = handle_io_request(request)
                self._log(peer, text)
                reply = (IO_REPLY, reply_as, result)
                self._processes.emit(peer, control.Send(self.pid, sender, reply))

    def _on_log_event(self, peer: NodeName, message: Any) -> None:
        match message:
            case (Atom("log"), Atom(name=level), template, [*values], _):
                text = emulate_io_lib(Atom("format"), [template, values])
            case (Atom("log"), Atom(name=level), report, _):
                text = _format_report(report)
            case _:
                return
        self._log(peer, text, _LEVELS.get(level, logging.INFO))

    def _log(self, peer: NodeName, text: str, level: int = logging.INFO) -> None:
        now = trio.current_time()
        for line in filter(str.strip, text.splitlines()):
            if not self._rate_limit.take(now):
                self._suppressed_lines += 1
                continue

            if self._suppressed_lines:
                logger.info("%d earlier lines were suppressed", self._suppressed_lines)
                self._suppressed_lines = 0
            logger.log(level, "[%s] %s", peer, shorten(line, MAX_LINE_CHARACTERS))


def handle_io_request(request: Any) -> tuple[Any, str]:
    """Return the reply to an I/O request, and the text that it prints."""
    match request:
        case (Atom("put_chars"), Atom("unicode" | "latin1" as encoding), chars):
            return OK, decode_chardata(chars, encoding)
        case (Atom("put_chars"), Atom("unicode" | "latin1"), Atom(), Atom() as function, [*args]):
            return OK, emulate_io_lib(function, args)
        # The next two are legacy forms without an encoding.
        case (Atom("put_chars"), Atom(), Atom() as function, [*args]):
            return OK, emulate_io_lib(function, args)
        case (Atom("put_chars"), chars):
            return OK, decode_chardata(chars, "latin1")
        case (Atom("get_line" | "get_chars" | "get_until" | "get_password"), *_):
            return EOF, ""
        case (Atom("requests"), [*requests]):
            return _handle_batch(requests)
        case (Atom("setopts"), _):
            return OK, ""
        case Atom("getopts"):
            return _DEVICE_OPTIONS, ""
        case (Atom("get_geometry"), _):
            return (ERROR, ENOTSUP), ""
    return (ERROR, Atom("request")), ""


def _handle_batch(requests: list[Any]) -> tuple[Any, str]:
    """Handle I/O requests until one fails. Returns the last reply, and all the printed text."""
    reply: Any = OK
    texts: list[str] = []
    for request in requests:
        reply, text = handle_io_request(request)
        texts.append(text)
        if isinstance(reply, tuple) and reply[0] is ERROR:
            break
    return reply, "".join(texts)[:MAX_REQUEST_CHARACTERS]


def decode_chardata(chars: Any, encoding: str = "unicode") -> str:
    """Convert nested lists of code points and binaries to a string.

    Invalid parts become U+FFFD, and the result is truncated to `MAX_REQUEST_CHARACTERS`.
    """
    codec = "latin-1" if encoding == "latin1" else "utf-8"
    parts: list[str] = []
    remaining = MAX_REQUEST_CHARACTERS
    stack = [chars]

    while stack and remaining > 0:
        item = stack.pop()
        if isinstance(item, list):
            stack.extend(reversed(item))
            continue
        if isinstance(item, ImproperList):
            stack.append(item.tail)
            stack.extend(reversed(item.elements))
            continue

        if isinstance(item, bytes):
            # A character takes at most four bytes.
            parts.append(item[: 4 * remaining].decode(codec, "replace")[:remaining])
        elif _is_code_point(item):
            parts.append(chr(item))
        else:
            parts.append("\ufffd")
        remaining -= len(parts[-1])

    return "".join(parts)


# ~F.P.PadModC: width, precision, padding, modifiers and control character ("io:fwrite/3").
_DIRECTIVE = re.compile(r"~(-?(?:\d+|\*))?(?:\.(\d+|\*)?(?:\..)?)?[tlkK]*(.)", re.DOTALL)

_bounded_repr = reprlib.Repr()
_bounded_repr.maxstring = MAX_LINE_CHARACTERS
_bounded_repr.maxother = MAX_LINE_CHARACTERS


def emulate_io_lib(function: Atom, args: list[Any]) -> str:
    """Approximate the output of an ``io_lib`` function, which this node cannot run."""
    match args:
        case [template, [*values]] if function.name in {"format", "fwrite"}:
            text = template.name if isinstance(template, Atom) else decode_chardata(template)
            return _fill_template(text, values)
    return " ".join(map(_format_term, args))


def _fill_template(template: str, values: list[Any]) -> str:
    remaining = iter(values)

    def expand(match: re.Match[str]) -> str:
        width, precision, directive = match.groups()
        for size in (width, precision):
            if size and size.endswith("*"):  # The size is an argument, and is ignored.
                next(remaining, None)

        match directive:
            case "n":
                return "\n"
            case "~":
                return "~"
            case "i":
                next(remaining, None)
                return ""

        value: Any = next(remaining, Atom("?"))
        if directive == "s" and not isinstance(value, Atom):
            return decode_chardata(value)
        if directive == "c" and _is_code_point(value):
            return chr(value)
        return _format_term(value)

    return _DIRECTIVE.sub(expand, template)[:MAX_REQUEST_CHARACTERS]


def _format_report(report: Any) -> str:
    """Format a log event that has no template: a string, a map, or a list of pairs."""
    is_string = isinstance(report, bytes) or (
        isinstance(report, list) and not any(isinstance(item, tuple) for item in report)
    )
    return decode_chardata(report) if is_string else _format_term(report)


def _is_code_point(value: Any) -> bool:
    """Return whether a value is a Unicode code point other than a surrogate."""
    return type(value) is int and 0 <= value <= 0x10FFFF and not 0xD800 <= value <= 0xDFFF


def _format_term(term: Any) -> str:
    return term.name if isinstance(term, Atom) else _bounded_repr.repr(term)
