"""Pre-encoded byte strings from which the fast paths assemble frames.

A frame consists of its length, a distribution header, a control message and an optional payload.
The control message is a tuple whose first element is the number of the operation. See OTP's
"Distribution Protocol" and "External Term Format".
"""

from barnacle_trio.etf import encode


class Op:
    """The operation numbers of control messages. Not an enum, because integers compare faster."""

    MONITOR_P = 19
    DEMONITOR_P = 20
    PAYLOAD_MONITOR_P_EXIT = 28
    SPAWN_REQUEST = 29
    SPAWN_REPLY = 31
    ALIAS_SEND = 33
    ALTACT_SIG_SEND = 37


def encoded(term: object) -> bytes:
    """Return the encoding of a term without the version byte."""
    return encode(term)[1:]


# The bytes that precede the elements of a tuple, or of a list with one element.
TUPLE_OF_2 = b"h\2"
TUPLE_OF_3 = b"h\3"
LIST_OF_1 = b"l\0\0\0\1"

_HEADER_WITHOUT_ATOMS = b"\x83D\0"
_ALTACT_FLAG_ALIAS = 4  # The receiver of the signal is an alias.


def _prefix(op: int, *, arity: int) -> bytes:
    """Return the distribution header, followed by the start of an encoded control message.

    The control message is a tuple of ``arity`` elements. Only the first, ``op``, is included.
    """
    return _HEADER_WITHOUT_ATOMS + b"h%c" % arity + encoded(op)


# The start of a frame's body, for peers that support distribution headers. The comments list the
# terms that must follow.
MONITOR_PREFIX = _prefix(Op.MONITOR_P, arity=4)  # watcher, target, reference
DEMONITOR_PREFIX = _prefix(Op.DEMONITOR_P, arity=4)  # watcher, target, reference
# target, watcher, reference; the payload is the exit reason
MONITOR_EXIT_PREFIX = _prefix(Op.PAYLOAD_MONITOR_P_EXIT, arity=4)
# reference, sender, group leader, {module, function, arity}, options; the payload is the arguments
SPAWN_REQUEST_PREFIX = _prefix(Op.SPAWN_REQUEST, arity=6)
SPAWN_REPLY_PREFIX = _prefix(Op.SPAWN_REPLY, arity=5)  # reference, requester, flags, new pid
# Both of these: sender, alias; the payload is the message
ALIAS_SEND_PREFIX = _prefix(Op.ALIAS_SEND, arity=3)
ALTACT_ALIAS_SEND_PREFIX = _prefix(Op.ALTACT_SIG_SEND, arity=4) + encoded(_ALTACT_FLAG_ALIAS)
