"""Serves the registered names that every node must have, such as ``net_kernel`` and ``rex``."""

from collections.abc import Callable
from typing import Any

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.peers import PeerTable
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import NOTSUP, reply_to
from barnacle_trio._beam.protocol.frames import frame
from barnacle_trio._beam.protocol.probes import NET_KERNEL, SERVICE_NAME, NetKernel
from barnacle_trio.etf import Atom, Pid
from .exposed import CallRefused, CallRequest, Exposed
from .links import NOCONNECTION
from .router import Processes
from .rpc import ERPC, as_rex, badrpc

REX = Atom("rex")
NODEDOWN = Atom("nodedown")
FEATURES_REPLY = Atom("features_reply")
NONEXISTING_NAME = Atom("nonexisting_name")


class Rex:
    """Serves ``rex``, the RPC server that predates ``erpc``.

    ``rpc:block_call``, ``erl_call``, ``rpc:sbcast``, C nodes and Jinterface still use it. Like
    OTP's "rpc" module, it replies to every kind of request, because callers would otherwise hang.
    """

    def __init__(self, pid: Pid, processes: Processes, exposed: Exposed) -> None:
        self._pid = pid
        self._node = processes.identifiers.node
        self._processes = processes
        self._exposed = exposed
        processes.services[REX] = self._on_message

    def _on_message(self, peer: NodeName, message: Any, size: int) -> None:
        match message:
            case (Atom("$gen_call"), (Pid() as caller, tag), request) if caller.node.name == peer:

                def send_reply(reply: Any) -> None:
                    self._processes.emit(peer, reply_to(self._pid, caller, tag, reply))

                self._call(peer, request, send_reply)
            case (Atom("$gen_cast"), (Atom("cast"), module, function, arguments, _)):
                self._start(peer, CallRequest(module, function, arguments), lambda _: None)
            case (Pid() as caller, request) if caller.node.name == peer:
                self._on_plain_request(peer, caller, request, size)
            case _:
                gen_caller = control.caller_from_message(message)
                self._processes.monitors.fail_call(peer, REX, gen_caller, NOTSUP)

    def _on_plain_request(self, peer: NodeName, caller: Pid, request: Any, size: int) -> None:
        """Handle a ``{Caller, Request}`` message to ``rex``, which is not a gen_server call.

        C nodes send this form, as do OTP's multi-node functions, such as ``rpc:sbcast``.
        """

        def send_reply(reply: Any) -> None:
            self._processes.emit(peer, control.Send(self._pid, caller, reply))

        match request:
            case (Atom("call"), *_):
                self._call(peer, request, lambda reply: send_reply((REX, reply)))
            case (Atom("sbcast"), Atom() as name, message):
                delivered = self._deliver(name, message, size)
                result = self._node if delivered else (NONEXISTING_NAME, name)
                send_reply((REX, self._node, result))
            case (Atom("send"), Atom() as name, message):
                if not self._deliver(name, (caller, message), size):
                    send_reply((REX, self._node, (NONEXISTING_NAME, name)))
            case Atom("features_request"):
                send_reply((FEATURES_REPLY, self._node, [ERPC]))

    def _call(self, peer: NodeName, request: Any, send_reply: Callable[[Any], object]) -> None:
        match request:
            case (Atom("call" | "block_call"), module, function, arguments, _):
                requested = CallRequest(module, function, arguments, as_rex, awaited=True)
                self._start(peer, requested, send_reply)
            case _:
                send_reply(badrpc(NOTSUP))

    def _start(
        self, peer: NodeName, requested: CallRequest, send_reply: Callable[[Any], object]
    ) -> None:
        try:
            self._exposed.start_call(peer, requested, send_reply)
        except CallRefused as refusal:
            send_reply(badrpc(NODEDOWN if refusal.reason is NOCONNECTION else refusal.reason))

    def _deliver(self, name: Atom, message: Any, size: int) -> bool:
        """Deliver a message to a registered process. Returns False if there is none."""
        inbox = self._processes.whereis(name.name)
        if inbox is not None:
            inbox.deliver(message, size)
        return inbox is not None


class NodeServices:
    """Serves ``net_kernel``, the node's own pid, and `SERVICE_NAME`.

    A peer announces that it is draining, is leaving or has dropped a message with a message to
    `SERVICE_NAME`. All other messages to that name are passed to ``on_service_request``.
    """

    def __init__(
        self,
        kernel: NetKernel,
        processes: Processes,
        peers: PeerTable,
        on_service_request: Callable[[NodeName, Any], None],
        is_wanted: Callable[[NodeName], bool],
    ) -> None:
        self.pid = kernel.pid
        self._kernel = kernel
        self._processes = processes
        self._peers = peers
        self._on_service_request = on_service_request
        self._is_wanted = is_wanted

        processes.serve(NET_KERNEL, self._on_kernel_request, handles_calls=True)
        processes.serve(kernel.pid, self._on_reply)
        processes.serve(SERVICE_NAME, self._on_service_message, handles_calls=True)

    def reply(self, peer: NodeName, reply: control.Message) -> None:
        """Send a reply to ``peer`` ahead of any large messages that are queued for it.

        Waiting behind them could make the peer's probe of this node time out.
        """
        connection = self._peers.get(peer)
        if connection is None:  # The request came from a local process.
            self._processes.emit(peer, reply)
        else:
            connection.writer.send(
                frame(bytes(control.encode(reply, connection.capabilities.agreed)))
            )

    def _on_kernel_request(self, peer: NodeName, payload: Any) -> None:
        reply = self._kernel.handle_request(peer, payload)
        if reply is not None:
            self.reply(peer, reply)

    def _on_reply(self, peer: NodeName, payload: Any) -> None:
        # C and Java nodes do not support aliases, so they send the reply to a call to the caller's
        # pid. Some servers on BEAM nodes do the same.
        match payload:
            case (tag, _):
                ref = control.reference_from_tag(tag)
                if ref is not None and ref.wire in self._processes.calls:
                    self._processes.handle(peer, control.AliasSend(self._kernel.pid, ref, payload))
                    return

        self._kernel.handle_reply(payload)

    def _on_service_message(self, peer: NodeName, payload: Any) -> None:
        connection = self._peers.get(peer)
        match payload:
            case (Atom("draining"), Atom()) if connection is not None:
                connection.peer_is_draining = True
            case (Atom("leaving"), Atom(detail)) if connection is not None:
                connection.peer_said_goodbye = True
                connection.peer_has_left = detail != "crashed"
                # A failed script or client that no barnacle wants is no loss to the cluster.
                is_lost = detail == "crashed" and self._is_wanted(peer)
                connection.close("lost" if is_lost else "left")
            case (Atom("dropped"), Atom() as reason, Atom() | Pid() as receiver):
                name = receiver.name if isinstance(receiver, Atom) else None
                self._peers.drops.receive(peer, reason, name)
            case _:
                self._on_service_request(peer, payload)
