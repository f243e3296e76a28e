"""The library's exceptions, and helpers for working with exceptions."""

import re
from collections.abc import Hashable, Iterable, Iterator
from contextlib import suppress
from inspect import isbuiltin, ismemberdescriptor

from .formatting import hide_url_secrets, join_first, one_line
from .names import NodeName

_UNSET = object()
_ADVICE_PREFIX = "barnacle-trio: "  # It tells our note from the notes of the program.


class BarnacleError(Exception):
    """The base class of all exceptions that this library defines."""


class ConfigurationError(BarnacleError, ValueError):
    """An argument or a setting is invalid. Retrying does not help."""


class DiscoveryError(BarnacleError):
    """A strategy could not return a complete list of nodes. The barnacle will try again.

    Args:
      reason: a human-readable description, on one line. Peers can read it in the status.
      partial: the nodes that were found despite the error. None means that discovery failed
        completely. An iterable, even an empty one, makes the result partial: its nodes are dialled,
        and no node is pruned for being absent from it. At most 100,000 of them are used.
    """

    _remembered: frozenset[str] = frozenset()
    _reason_for_peers: str | None = None  # Set if ``reason`` may quote another exception.

    def __init__(self, reason: str, *, partial: Iterable[str] | None = None) -> None:
        if isinstance(partial, str):
            raise TypeError("partial must be an iterable of node names, not a single string")

        super().__init__(reason)
        self.reason = reason
        self.partial: frozenset[str] | None = None if partial is None else frozenset(partial)


def remembered_names(error: DiscoveryError | None) -> frozenset[str]:
    """Return the names in a partial result that come only from `remember`, and from no source."""
    return frozenset() if error is None else error._remembered


def add_remembered_names(error: DiscoveryError, names: Iterable[str]) -> None:
    """Extend a partial result with names that do not count as a success of discovery."""
    if error.partial is not None:
        error._remembered = frozenset(names) - error.partial
        error.partial |= error._remembered


class ConnectError(BarnacleError):
    """Connecting to a peer failed. The subclass indicates whether a retry can help."""


class PeerUnreachable(ConnectError):
    """The peer cannot be reached now; a retry may help.

    For example, its host has no port mapper, the port mapper does not know the name, nothing
    listens on the port, or the attempt timed out. Functions that send messages also raise this if
    the program at that port is not a node.
    """

    no_port_mapper = False
    """Whether the connection to the port mapper of the peer's host failed."""

    _is_unregistered = False  # whether that port mapper has answered, and does not know the name


class HandshakeRefused(ConnectError):
    """The peer, or this node, refused the connection. A retry does not help.

    ``location`` is a value that changes when the peer restarts, such as its port, or None if the
    transport knows no such value. When it changes, the peer's quarantine ends.
    """

    def __init__(self, reason: str, *, location: Hashable = None) -> None:
        super().__init__(reason)
        self.location = location


class CookieRejected(HandshakeRefused):
    """The two nodes have different cookies. The error message never contains a cookie."""


class NameTakenError(HandshakeRefused):
    """Another live node has the same name. One of the two nodes must be stopped or renamed."""


class DisconnectError(BarnacleError):
    """A request to disconnect a peer failed."""


class RemoteProtocolError(BarnacleError):
    """A peer violated the protocol. Its connection is closed."""


class NotANodeError(ConnectError, RemoteProtocolError):
    """The program at a peer's port is not a node, or violated the handshake protocol."""


class WrongNode(PeerUnreachable):
    """The node at the dialled address is not the expected one. ``name`` is its actual name."""

    def __init__(self, dialled: NodeName, name: NodeName) -> None:
        super().__init__(dialled, name)
        self.dialled = dialled
        self.name = name

    def __str__(self) -> str:
        text = f"{self.dialled} was dialled, but {self.name} answered"
        if self.dialled.basename != self.name.basename:
            return text
        if self.differs_only_in_case:
            return f"{text}: use the same upper and lower case as the node's own name"
        return (
            f"{text}. If this is the right node, start it under the dialled name (behind a port "
            'forward, with --listen 0.0.0.0:PORT or listen=("0.0.0.0", PORT), or "::" for IPv6), '
            "or dial it by its own name. Otherwise the address leads to another host, as with a "
            "tunnel or a Kubernetes service that is not headless (clusterIP: None)"
        )

    @property
    def differs_only_in_case(self) -> bool:
        """Whether the names differ only in the case of their hosts, which DNS may change."""
        same_basename = self.dialled.basename == self.name.basename
        return same_basename and self.dialled.lower() == self.name.lower()

    def is_on_host_of(self, local: NodeName) -> bool:
        """Return whether only the host part is wrong, and the dialled host is that of ``local``.

        The node that answered is then the intended one, but uses another name for our host.
        """
        return self.dialled == f"{self.name.basename}@{local.host}"


class ProcessDown(BarnacleError):
    """A process that was called does not exist, or ended before it answered.

    ``reason`` is an Erlang term: ``noproc``, ``noconnection``, or the process's exit reason. With
    ``system_limit``, the process may still be running, but could not accept the request.
    ``process`` is a description of the process and its node, or None if they are unknown.
    """

    _subject: str | None = None  # Replaces ``process`` in the message.
    _hint: str | None = None  # Replaces the usual explanation of the reason.
    _message: str | None = None  # Replaces the whole message, if the process is not really down.

    def __init__(self, reason: object, process: str | None = None) -> None:
        super().__init__(reason, process)
        self.reason = reason
        self.process = process

    def __str__(self) -> str:
        if self._message is not None:
            return self._message

        subject = self._subject or self.process or "the process"
        text = f"{subject} is down: {_format_reason(self.reason)}"
        if self._hint is not None:
            return f"{text} ({self._hint})"
        return text + _REASON_HINTS.get(getattr(self.reason, "name", ""), "")


# The hint for ``noconnection`` if neither the peer nor the network is to blame.
CLOSED_BY_US_HINT = "this node closed the connection: by pruning, disconnect() or its own shutdown"

_REASON_HINTS = {
    "noconnection": " (the connection was lost)",
    "system_limit": (
        " (its node reached a limit: a full mailbox, max_message, or 100,000 monitors; or the "
        "reply contains a native record of OTP 29, which has no Python equivalent)"
    ),
}


class ProcessExit(BarnacleError):
    """This process received an exit signal, from a link or from another process.

    ``reason`` is the exit reason. If a handler or the body of a mailbox's ``async with`` block
    raises this exception, the process exits with that reason.
    """

    def __init__(self, reason: object) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"the process exits: {_format_reason(self.reason)}"


class RemoteError(BarnacleError):
    """A remote call raised an exception.

    - ``kind``: the Erlang exception class, ``"error"``, ``"exit"`` or ``"throw"``.
    - ``reason``: an Erlang term.
    - ``stack``: the remote stack trace as a list of terms, which may be empty.
    - ``node``: the name of the node where the error began, or None if it is unknown.
    - ``type_name``: the class of a Python or Elixir exception, such as ``"KeyError"`` or
      ``"shop.OutOfStock"``. It is None for other errors.
    - ``message``: the exception's message, or an explanation of the reason. It may be empty.
    - ``traceback``: the remote Python traceback as text, or an empty string. It is also a note of
      this exception, so Python prints it after the local traceback.
    """

    def __init__(
        self, kind: str, reason: object, stack: object = (), *, node: str | None = None
    ) -> None:
        super().__init__(kind, reason, stack)
        self.kind = kind
        self.reason = reason
        self.stack = stack
        self.node = node
        self.type_name: str | None
        self.type_name, self.message = _parse_remote_exception(reason) or (None, "")
        self.traceback = ""

    def __str__(self) -> str:
        text = _format_remote_exception(self.reason)
        if text is None:
            text = f"{self.kind}: {_format_reason(self.reason)}"
            if self.message:
                text += f": {printable(self.message)}"
            elif function := _format_failed_function(self.reason, self.stack):
                text += f": {function}"
        return text if self.node is None else f"{text} (at {printable(self.node)})"


def _format_failed_function(reason: object, stack: object) -> str | None:
    """Return ``module:function/arity`` for an ``undef`` or ``function_clause`` error, or None.

    The arguments are left out, because they may be secret. A peer can send any term as the stack.
    """
    # Atoms are recognized by their `name`, because `etf` imports this module.
    if getattr(reason, "name", None) not in ("undef", "function_clause"):
        return None

    match stack:
        case [(object(name=str(module)), object(name=str(function)), arguments, _), *_]:
            arity = len(arguments) if isinstance(arguments, list) else arguments
            if type(arity) is int and 0 <= arity <= 255:  # Erlang allows no more arguments.
                return one_line(printable(f"{module}:{function}")) + f"/{arity}"
    return None


def _format_reason(reason: object) -> str:
    """Format an Erlang exit reason for an error message, leaving out its stack trace."""
    match reason:
        case tuple((inner, [tuple((_, _, _, _)), *_])):  # {Reason, [{M, F, A, Location} | _]}
            reason = inner

    return _format_remote_exception(reason) or re.sub(r"Atom\('([\w.]+)'\)", r"\1", repr(reason))


def _format_remote_exception(reason: object) -> str | None:
    """Format a reason that represents a Python or Elixir exception. Return None for other terms."""
    parts = _parse_remote_exception(reason)
    return None if parts is None else printable(": ".join(filter(None, parts)))


def _parse_remote_exception(reason: object) -> tuple[str, str] | None:
    """Return the type and the message of a Python or Elixir exception, or None for other terms."""
    match reason:
        case tuple((tag, bytes(kind), bytes(text))) if str(tag) == "python_error":
            pass
        case dict():
            fields = {str(key): value for key, value in reason.items()}
            message = fields.get("message")
            if "__exception__" not in fields or not isinstance(message, bytes):
                return None
            kind = str(fields.get("__struct__")).encode()
            text = message
        case _:
            return None

    return kind.removeprefix(b"Elixir.").decode(errors="replace"), text.decode(errors="replace")


def printable(text: str) -> str:
    """Escape the control characters in a string, so that a peer cannot forge log lines."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


class BarnaclePaused(BarnacleError):
    """`Barnacle.pause` cancelled the discovery round that the caller was waiting for."""


class BarnacleCrashed(BarnacleError):
    """A supervised task failed more often than its restart policy allows; see ``__cause__``.

    `supervise` also raises this for a child that keeps a drained program from exiting.
    """


class NodeCrashed(BarnacleError):
    """A background task of a node failed and is not restarted; see ``__cause__``."""


def copy_exception(error: Exception) -> Exception:
    """Copy an exception, so that several tasks can raise it without sharing one traceback."""
    # A `__new__` in Python may take other arguments than ``args``.
    constructors = (base.__new__ for base in type(error).__mro__)
    copy: Exception = next(filter(isbuiltin, constructors))(type(error), *error.args)
    copy.__dict__.update(error.__dict__)
    if hasattr(error, "__notes__"):
        copy.__dict__["__notes__"] = list(error.__notes__)

    # Slots, and the attributes of built-in exceptions, are not in `__dict__`.
    members = [
        name
        for cls in type(error).__mro__
        for name, attribute in vars(cls).items()
        if ismemberdescriptor(attribute)
    ]
    for name in ("args", "__cause__", *members):
        value = getattr(error, name, _UNSET)
        if value is not _UNSET and getattr(copy, name, _UNSET) is not value:
            with suppress(AttributeError):  # The members of an exception group are read-only.
                object.__setattr__(copy, name, value)  # The class may be frozen.
    return copy


def add_advice(error: BaseException, advice: str) -> None:
    """Add advice to a user's exception as a note, unless it has some already.

    The first advice wins, because it was given closest to where the exception was raised.
    """
    if _advice_of(error) is None:
        with suppress(Exception):  # It may be frozen, or have a `__getattr__` that raises anything.
            error.add_note(_ADVICE_PREFIX + advice)


def _advice_of(error: BaseException) -> str | None:
    notes = vars(error).get("__notes__")
    for note in notes if isinstance(notes, list) else ():
        if isinstance(note, str) and note.startswith(_ADVICE_PREFIX):
            return note.removeprefix(_ADVICE_PREFIX)
    return None


def message_with_advice(error: BaseException) -> str:
    """Return ``str(error)``, followed by the note of `add_advice` if it has one.

    This is for readers who get only a string, such as a remote caller or a log line.
    """
    return append_advice(str(error), error)


def append_advice(description: str, error: BaseException) -> str:
    """Return a description of an error, followed by the note of `add_advice` if it has one."""
    advice = _advice_of(error)
    return description if advice is None else f"{description} ({advice})".lstrip()


def message_of(error: BaseException) -> str:
    """Return an exception's message without the secrets of URLs, or a substitute if it is empty."""
    return hide_url_secrets(message_with_advice(error)) or substitute_message(error)


def message_for_peers(error: BaseException) -> str:
    """Describe an exception for the status, which every peer can read.

    A secret can be anywhere in the message of another library's exception, so it shows as its type.
    """
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(map(message_for_peers, leaf_exceptions(error))))
    if isinstance(error, DiscoveryError) and error._reason_for_peers is not None:
        return error._reason_for_peers
    if isinstance(error, DiscoveryError | ConnectError | BarnaclePaused):
        return message_of(error)
    return substitute_message(error)


def quote_errors(
    error: DiscoveryError, sources: Iterable[BaseException], prefix: str = "", suffix: str = ""
) -> None:
    """Record that the reason of ``error`` is made of the messages of ``sources``."""
    messages = join_first(dict.fromkeys(map(message_for_peers, sources)))
    error._reason_for_peers = f"{prefix}{messages}{suffix}"


def substitute_message(error: BaseException) -> str:
    """Return an exception's type name, followed by its cause's message if that is a TLS error."""
    # Trio reports a failure of TLS as an empty `BrokenResourceError` with an `SSLError` as cause.
    # Other causes are left out, because a program may have wrapped one to conceal a password.
    name = type(error).__name__
    cause = str(error.__cause__) if type(error.__cause__).__module__ == "ssl" else ""
    return f"{name}: {cause}" if cause else name


def leaf_exceptions(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the exceptions in a group, recursively, or ``error`` itself if it is not a group."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from leaf_exceptions(member)
    elif error is not None:
        yield error


def exception_chain(
    error: BaseException | None, seen: set[int] | None = None
) -> Iterator[BaseException]:
    """Yield an exception and its causes, newest first, including the members of groups."""
    # The chain has a cycle if code catches a group and raises one of its members.
    seen = set() if seen is None else seen

    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, BaseExceptionGroup):
            for member in error.exceptions:
                yield from exception_chain(member, seen)
        yield error
        error = error.__cause__ or error.__context__
