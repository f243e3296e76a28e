"""Replies to OTP's ``sys`` module, which inspects or stops a process from a shell."""

from collections.abc import Callable
from typing import Any, NamedTuple

from barnacle_trio.etf import Atom, Pid

_OK = Atom("ok")


class SystemReply(NamedTuple):
    """The reply to a request of ``sys``, and whether the process must exit after sending it."""

    term: Any
    must_exit: bool = False
    exit_reason: Any = None


def system_reply(request: Any, pid: Pid, get_state: Callable[[], Any]) -> SystemReply | None:
    """Return the reply of the process ``pid`` to a request, or None if the request is unknown."""
    match request:
        case Atom("get_state"):  # OTP 25 does not expect `{ok, _}` here, and shows it unchanged.
            return SystemReply((_OK, get_state()))
        case Atom("get_status"):
            details = [(Atom("data"), [("State", get_state())])]
            module = (Atom("module"), Atom("barnacle_trio"))
            status = [[], Atom("running"), pid, [], details]
            return SystemReply((Atom("status"), pid, module, status))
        case tuple((Atom("terminate"), reason)):
            return SystemReply(_OK, must_exit=True, exit_reason=reason)
    return None


def unknown_request(request: Any) -> tuple[Atom, Any]:
    """Return the error reason for a request that `system_reply` does not know."""
    return Atom("unknown_system_msg"), request
