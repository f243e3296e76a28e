"""Encodes and parses the control messages that connected nodes exchange.

`FORMS` is the table in OTP's "Distribution Protocol", section "Protocol between Connected Nodes".
It drives both the parser and the encoder, so a new message only needs a class and a table entry.
"""

import itertools
from collections.abc import Callable
from contextlib import suppress
from secrets import randbelow
from struct import Struct
from typing import Any, NamedTuple, NewType

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio._base.names import NodeName
from barnacle_trio.etf import Atom, DecodeError, ImproperList, Limits, Pid, Reference, decode_prefix
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._encode import EncodedParts, encode_bare, too_large_error
from barnacle_trio.etf._errors import DEFAULT_LIMITS, LimitExceeded
from .frames import UNFRAGMENTED_FLAGS, Flag

# -- messages: the parser validates their fields against the annotations ---------------------------

type Mfa = tuple[Atom, Atom, int]
UnlinkId = NewType("UnlinkId", int)
SpawnFlags = NewType("SpawnFlags", int)
SPAWNED_LINKED = 1
SPAWNED_MONITORED = 2


class OversizedPayload(NamedTuple):
    """A placeholder for a payload that exceeds the limits.

    It keeps enough of the payload's beginning to notify a process that is waiting for a reply.

    Attributes:
      why: the limit that was exceeded.
      caller: the caller's pid and monitor reference, if the payload was a call.
      answered: the reference of the call, if the payload was a reply.
      printed: a short substitute request, if the payload was an I/O request.
      leading_elements: the first two elements, if the payload was another tuple of four, such as a
        broadcast of PubSub.
    """

    why: str
    caller: tuple[Pid, Reference] | None = None
    answered: Reference | None = None
    printed: Any = None
    leading_elements: tuple[Any, ...] = ()


class Send(NamedTuple):
    """A message to a process. ``sender`` is None if the peer used the legacy form."""

    sender: Pid | None
    to: Pid
    payload: Any


class RegSend(NamedTuple):
    """A message to a registered name."""

    sender: Pid
    to: Atom
    payload: Any


class AliasSend(NamedTuple):
    """A message to a process alias, such as a gen_server's reply.

    ``owner`` is the process that the alias belongs to, if known. It is not transmitted.
    """

    sender: Pid
    to: Reference
    payload: Any
    owner: Pid | None = None


class Link(NamedTuple):
    sender: Pid
    to: Pid


class Unlink(NamedTuple):
    """``sender`` removes its link to ``to``.

    If the message has an ``id`` (since OTP 26), the receiver must reply with an `UnlinkAck`.
    """

    id: UnlinkId | None
    sender: Pid
    to: Pid


class UnlinkAck(NamedTuple):
    """``sender`` acknowledges the `Unlink` with the same ``id`` that it received from ``to``."""

    id: UnlinkId | None
    sender: Pid
    to: Pid


class LinkExit(NamedTuple):
    """A linked process ended."""

    sender: Pid
    to: Pid
    reason: Any


class Exit2(NamedTuple):
    """``exit(Pid, Reason)``: ``sender`` sends ``to`` an exit signal."""

    sender: Pid
    to: Pid
    reason: Any


class AliasExit(NamedTuple):
    """An exit signal to an alias. This node ignores it, since its aliases only identify calls."""

    sender: Pid
    to: Reference
    reason: Any


class GroupLeader(NamedTuple):
    """``sender`` makes itself the group leader of ``to``."""

    sender: Pid
    to: Pid


class Monitor(NamedTuple):
    """``sender`` monitors a process, by its pid or its name."""

    sender: Pid
    target: Pid | Atom
    ref: Reference


class Demonitor(NamedTuple):
    """``sender`` removes the monitor ``ref``, which may no longer exist."""

    sender: Pid
    target: Pid | Atom
    ref: Reference


class MonitorExit(NamedTuple):
    """A process that is monitored by ``to`` has ended.

    ``target`` is the pid or name that was given in the `Monitor` message.
    """

    target: Pid | Atom
    to: Pid
    ref: Reference
    reason: Any


class SpawnRequest(NamedTuple):
    """``sender`` requests a process that runs ``function``, as `erpc` does."""

    ref: Reference
    sender: Pid
    group_leader: Pid
    function: Mfa
    options: list[Any]
    arguments: Any


class SpawnReply(NamedTuple):
    """The reply to a `SpawnRequest`. ``result`` is the new pid, or an atom for the error."""

    ref: Reference
    to: Pid
    flags: SpawnFlags
    result: Pid | Atom


class Unknown(NamedTuple):
    """A control message that the protocol does not define; ``op`` is its number."""

    op: int


type Message = (
    Send | RegSend | AliasSend | Link | Unlink | UnlinkAck | LinkExit | Exit2 | AliasExit
    | GroupLeader | Monitor | Demonitor | MonitorExit | SpawnRequest | SpawnReply | Unknown
)  # fmt: skip


def message_to(dest: Pid | Atom | Reference, sender: Pid, payload: Any) -> Message:
    """Return the control message that delivers ``payload`` to a pid, a name or an alias."""
    kind: Any = {Pid: Send, Atom: RegSend, Reference: AliasSend}[type(dest)]
    message: Message = kind(sender, dest, payload)
    return message


# -- the table of wire formats --------------------------------------------------------------------


class Form:
    """The wire format of a control message: a tuple ``{op, fields...}`` and an optional payload.

    Args:
      op: the operation code.
      kind: the message class.
      fields: the names of the tuple's elements, separated by spaces.
      payload: the name of the field that follows the tuple as a separate term.
      flag: the capability that this form needs. A message class can have several forms. The
        encoder uses the first one whose flag both nodes have.
    """

    def __init__(self, op: int, kind: Any, fields: str, payload: str = "", flag: int = 0) -> None:
        names = fields.split()
        self.op = op
        self.kind = kind
        self.flag = int(flag)
        self.arity = len(names) + 1
        self.has_payload = bool(payload)
        self.payload_index = kind._fields.index(payload) if payload else -1

        # For encoding: each entry is either literal bytes, or the index of a message field.
        self.template: list[Any] = [b"h%ca%c" % (self.arity, op)]
        self.template += [_CONSTANT_FIELDS.get(name) or kind._fields.index(name) for name in names]

        # For parsing: each message field's index in the tuple (0 if absent), and its validator.
        self.readers = [
            (names.index(field) + 1 if field in names else 0, _CHECKS[kind.__annotations__[field]])
            for field in kind._fields
        ]


_CONSTANT_FIELDS = {
    "-": Atom("").wire,  # an unused element, which held the cookie in early versions
    "ALIAS": b"a\4",  # the flags of ALTACT_SIG_SEND, with only `_ALTACT_ALIAS` set
}


def restore_atom(value: Any) -> Any:
    """Convert None, True and False back to the atoms ``nil``, ``true`` and ``false``.

    The decoder turns these three atoms into Python values. Other values are returned unchanged.
    """
    if value is None or type(value) is bool:
        return Atom("nil" if value is None else str(value).lower())
    return value


def _type_check(*kinds: type) -> Callable[[Any], Any]:
    def check(value: Any) -> Any:
        if Atom in kinds:
            value = restore_atom(value)
        if type(value) not in kinds:
            raise ValueError
        return value

    return check


def _range_check(minimum: int, maximum: int) -> Callable[[Any], int]:
    def check(value: Any) -> int:
        if type(value) is not int or not minimum <= value <= maximum:
            raise ValueError
        return value

    return check


def _check_mfa(value: Any) -> Mfa:
    if type(value) is not tuple:
        raise ValueError
    module, function, arity = value
    return _check_atom(module), _check_atom(function), arity


_check_atom = _type_check(Atom)
_CHECKS: dict[Any, Callable[[Any], Any]] = {
    Pid: _type_check(Pid),
    Pid | None: _type_check(Pid),
    Atom: _check_atom,
    Pid | Atom: _type_check(Pid, Atom),
    Reference: _type_check(Reference),
    UnlinkId | None: _range_check(1, 2**64 - 1),
    SpawnFlags: _range_check(0, 0xFFFF),
    Mfa: _check_mfa,
    list[Any]: _type_check(list),
    Any: lambda value: value,
}

FORMS = (
    Form(1, Link, "sender to"),
    Form(22, Send, "sender to", "payload", Flag.SEND_SENDER),
    Form(2, Send, "- to", "payload"),
    Form(6, RegSend, "sender - to", "payload"),
    Form(37, AliasSend, "ALIAS sender to", "payload", Flag.ALTACT_SIG),
    Form(33, AliasSend, "sender to", "payload"),
    Form(37, AliasExit, "sender to", "reason"),  # never sent; see `_normalize`
    Form(24, LinkExit, "sender to", "reason", Flag.EXIT_PAYLOAD),
    Form(3, LinkExit, "sender to reason"),
    Form(26, Exit2, "sender to", "reason", Flag.EXIT_PAYLOAD),
    Form(8, Exit2, "sender to reason"),
    Form(35, Unlink, "id sender to", flag=Flag.UNLINK_ID),
    Form(4, Unlink, "sender to"),
    Form(36, UnlinkAck, "id sender to"),
    Form(7, GroupLeader, "sender to"),
    Form(19, Monitor, "sender target ref"),
    Form(20, Demonitor, "sender target ref"),
    Form(28, MonitorExit, "target to ref", "reason", Flag.EXIT_PAYLOAD),
    Form(21, MonitorExit, "target to ref reason"),
    Form(29, SpawnRequest, "ref sender group_leader function options", "arguments"),
    Form(31, SpawnReply, "ref to flags result"),
)
_BY_OP = {form.op: form for form in FORMS}
_BY_KIND = {form.kind: [other for other in FORMS if other.kind is form.kind] for form in FORMS}
# Maps the op of each traced variant to the op without tracing, and the index of the trace token.
_TRACED = {12: (2, 3), 13: (3, 3), 16: (6, 4), 18: (8, 3), 23: (22, 3), 25: (24, 3), 27: (26, 3)}
_TRACED |= {30: (29, 6), 32: (31, 5), 34: (33, 3)}

# -- encoding -------------------------------------------------------------------------------------

_DIST_HEADER = b"\x83D\0"  # a distribution header without atom cache references
_PASS_THROUGH = b"p"
_FRAGMENTS_BIT = int(Flag.FRAGMENTS)


def encode_head(
    message: Message, agreed: int = UNFRAGMENTED_FLAGS, limits: Limits = DEFAULT_LIMITS
) -> bytes:
    """Encode everything before the payload of a message, in a form that both nodes support."""
    return _encode_control(message, int(agreed), limits)[1]


def encode(
    message: Message, agreed: int = UNFRAGMENTED_FLAGS, limits: Limits = DEFAULT_LIMITS
) -> bytes | EncodedParts:
    """Encode a message as the body of a frame. Raise `EncodeError` for an unsupported term."""
    form, head = _encode_control(message, int(agreed), limits)
    if not form.has_payload:
        return head
    return encode_bare(message[form.payload_index], limits=limits, head=head)


def copy_message(message: Message, limits: Limits = DEFAULT_LIMITS) -> Message:
    """Return the message with its payload encoded and decoded, as a remote node would get it."""
    form = _BY_KIND[type(message)][0]
    if not form.has_payload:
        return message

    data = bytes(encode_bare(message[form.payload_index], limits=limits))
    payload = decode_bare(data, limits=limits)[0]
    return message._replace(**{message._fields[form.payload_index]: payload})


def _encode_control(message: Message, agreed: int, limits: Limits) -> tuple[Form, bytes]:
    for form in _BY_KIND[type(message)]:
        if not form.flag or form.flag & agreed:
            break  # The last form of each kind needs no flag, so one always matches.

    parts = [_DIST_HEADER if agreed & _FRAGMENTS_BIT else b"p\x83"]
    for part in form.template:
        if type(part) is int:
            value = message[part]
            part = getattr(value, "wire", None) or bytes(encode_bare(value, limits=limits))
        parts.append(part)
    if form.has_payload and not agreed & _FRAGMENTS_BIT:
        parts.append(b"\x83")

    head = b"".join(parts)
    # The control tuple may contain an exit reason, and the peer applies its limit to the tuple.
    if len(head) > limits.max_bytes + 2:
        raise too_large_error(limits)
    return form, head


# -- parsing --------------------------------------------------------------------------------------


class Control(NamedTuple):
    """A decoded control tuple. Its payload, if it has one, begins at the offset ``end``."""

    op: int  # as the peer sent it
    term: tuple[Any, ...]
    end: int
    form: Form | None


def parse(
    body: bytes, limits: Limits = DEFAULT_LIMITS, *, uses_dist_header: bool = False
) -> Message:
    """Parse the body of a frame that holds a whole message. Raises `RemoteProtocolError`."""
    if not body.startswith(_DIST_HEADER if uses_dist_header else _PASS_THROUGH):
        raise RemoteProtocolError(
            f"received a message format that was not agreed on: {body[:3].hex()!r}"
        )

    decode = decode_bare if uses_dist_header else decode_prefix
    control = _make_control(*decode(body, 3 if uses_dist_header else 1, limits=limits))
    if control.form is None or not control.form.has_payload:
        return build_message(control, None)

    if control.end >= len(body):
        raise RemoteProtocolError(f"control message {control.form.op} arrived without its payload")
    try:
        payload = decode(body, control.end, limits=limits)[0]
    except LimitExceeded as error:
        payload = oversized_payload(str(error), body, control.end)
    return build_message(control, payload)


def parse_control(data: bytes, start: int, limits: Limits = DEFAULT_LIMITS) -> Control:
    """Parse the control tuple after a distribution header that ends at ``start``."""
    return _make_control(*decode_bare(data, start, limits=limits))


def build_message(control: Control, payload: Any) -> Message:
    """Validate a control tuple, and combine it with its payload into a message."""
    term = control.term
    form = control.form
    if form is None:
        return Unknown(term[0])

    try:
        values = [check(term[index]) if index else None for index, check in form.readers]
    except ValueError, TypeError:
        raise _malformed(control.op) from None

    if form.has_payload:
        values[form.payload_index] = payload
    message: Message = form.kind._make(values)

    if type(message) is SpawnRequest and type(payload) is not OversizedPayload:
        _module, _function, arity = message.function
        if type(payload) is not list or len(payload) != arity:
            raise _malformed(control.op)
    return message


def _make_control(term: Any, end: int) -> Control:
    if type(term) is not tuple or not term or type(term[0]) is not int:
        raise RemoteProtocolError("a control message must be a tuple that begins with an integer")

    normalized = _normalize(term)
    form = _BY_OP.get(normalized[0])
    if form is not None and len(normalized) != form.arity:
        raise _malformed(term[0])
    return Control(term[0], normalized, end, form)


# Operation codes. ALTACT_SIG_SEND can stand for any of the other four; its flags say which.
_OP_REG_SEND = 6
_OP_SEND_SENDER = 22
_OP_PAYLOAD_EXIT2 = 26
_OP_ALIAS_SEND = 33
_OP_ALTACT_SIG_SEND = 37
_ALTACT_ALIAS = 4
_ALTACT_NAME = 8
_ALTACT_EXIT = 16


def _normalize(term: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the equivalent control tuple without a trace token or priority flag.

    Only BEAM nodes use tracing and priorities.
    """
    op = term[0]
    if op in _TRACED:
        untraced_op, token_index = _TRACED[op]
        if len(term) <= token_index:
            raise _malformed(op)
        return (untraced_op, *term[1:token_index], *term[token_index + 1 :])
    if op != _OP_ALTACT_SIG_SEND:
        return term

    try:
        _, flags, sender, to, *_ = term
        _range_check(0, 2**59 - 1)(flags)
    except ValueError:
        raise _malformed(op) from None

    if flags & _ALTACT_ALIAS:
        # An exit signal to an alias has no older op, so it keeps this one.
        return (_OP_ALTACT_SIG_SEND if flags & _ALTACT_EXIT else _OP_ALIAS_SEND, sender, to)
    if flags & _ALTACT_EXIT:
        return (_OP_PAYLOAD_EXIT2, sender, to)
    if flags & _ALTACT_NAME:
        return (_OP_REG_SEND, sender, None, to)
    return (_OP_SEND_SENDER, sender, to)


def _malformed(op: int) -> RemoteProtocolError:
    return RemoteProtocolError(f"control message {op} is malformed")


ALIAS = Atom("alias")
GEN_CALL = Atom("$gen_call")
GEN_CAST = Atom("$gen_cast")
IO_REQUEST = Atom("io_request")
PUT_CHARS = Atom("put_chars")
UNICODE = Atom("unicode")
NOTSUP = Atom("notsup")


def reply_to(sender: Pid, caller: Pid, tag: Any, reply: Any) -> Send | AliasSend:
    """Build the reply to ``{'$gen_call', {Caller, Tag}, Request}``.

    The reply is addressed to the alias in the tag if there is one, and otherwise to the caller.
    """
    answer = (tag, reply)
    alias = alias_from_tag(tag)
    if alias is None:
        return Send(sender, caller, answer)
    return AliasSend(sender, alias, answer, caller)


def alias_from_tag(tag: Any) -> Reference | None:
    """Return the alias in the tag of a call, or None if it has none.

    A tag is ``[alias|Ref]``, or ``[[alias|Ref]|Label]`` for a request collection. Older callers
    send ``Ref`` or ``{Ref, Node}``, which contain no alias.
    """
    if isinstance(tag, ImproperList) and isinstance(tag.elements[0], ImproperList):
        tag = tag.elements[0]
    if isinstance(tag, ImproperList) and isinstance(tag.tail, Reference):
        return tag.tail
    return None


def reference_from_tag(tag: Any) -> Reference | None:
    """Return the caller's monitor reference from the tag of a call, or None if it has none."""
    return tag if type(tag) is Reference else alias_from_tag(tag)


def caller_from_message(message: Any) -> tuple[Pid, Reference] | None:
    """Return the caller's pid and monitor reference if the message is an OTP ``gen`` call."""
    match message:
        case tuple((_, tuple((Pid() as caller, tag)), _)):
            ref = reference_from_tag(tag)
            return None if ref is None else (caller, ref)
    return None


def oversized_payload(reason: str, data: bytes, offset: int = 0) -> OversizedPayload:
    """Build the placeholder for a payload that exceeds the limits.

    The payload starts at ``offset`` in ``data``. Only its first elements are decoded.
    """
    if data.startswith(b"\x83", offset):  # Skip the version byte.
        offset += 1
    first_element = offset + 2  # after the tag and the arity of a tuple

    with suppress(DecodeError):
        if data.startswith(b"h\3", offset):  # {Label, {Caller, Tag}, Request}
            label, end = decode_bare(data, first_element)
            reply_address = decode_bare(data, end)[0]
            return OversizedPayload(reason, caller_from_message((label, reply_address, None)))

        if data.startswith(b"h\4", offset):
            label, end = decode_bare(data, first_element)
            second, end = decode_bare(data, end)
            if label is IO_REQUEST:  # {io_request, From, ReplyAs, Request}
                reply_as = decode_bare(data, end)[0]
                request = (PUT_CHARS, UNICODE, f"({reason})".encode())
                return OversizedPayload(reason, printed=(label, second, reply_as, request))
            return OversizedPayload(reason, leading_elements=(label, second))

        if data.startswith(b"h\2", offset):  # {Tag, Reply}
            tag = decode_bare(data, first_element)[0]
            return OversizedPayload(reason, answered=reference_from_tag(tag))

    return OversizedPayload(reason)


_THREE_WORDS = Struct("!3I")


class Identifiers:
    """Allocates the pids and references of one incarnation of a node."""

    def __init__(self, name: NodeName, creation: int) -> None:
        self.node = Atom(name)
        self.creation = creation
        self._pids = itertools.count(1)
        self._references = itertools.count(randbelow(1 << 32))
        self._reference_prefix = b"Z\0\3" + self.node.wire + creation.to_bytes(4)

    def make_pid(self) -> Pid:
        pid: Pid = decode_bare(self.next_pid())[0]
        return pid

    def next_pid(self) -> bytes:
        """Allocate a pid, and return it in encoded form."""
        number = next(self._pids)
        words = number & 0xFFFFFFFF, (number >> 32) & 0xFFFFFFFF, self.creation
        return b"X" + self.node.wire + _THREE_WORDS.pack(*words)

    def make_reference(self) -> Reference:
        reference: Reference = decode_bare(self.next_reference())[0]
        return reference

    def next_reference(self) -> bytes:
        """Allocate a reference, and return it in encoded form."""
        number = next(self._references)
        # Old nodes read only 18 bits of the first word.
        words = number & 0x3FFFF, (number >> 18) & 0xFFFFFFFF, (number >> 50) & 0xFFFFFFFF
        return self._reference_prefix + _THREE_WORDS.pack(*words)

    def is_ours(self, identifier: Pid | Reference) -> bool:
        """Return whether this incarnation of the node allocated the pid or reference."""
        return identifier.node is self.node and identifier.creation == self.creation
