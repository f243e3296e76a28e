"""Fast paths for incoming signals, and for the process table and monitors that they act on."""

from collections.abc import Callable
from functools import partial
from typing import Any, override

from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes import table
from barnacle_trio._beam.processes.monitors import Monitors, watcher_node
from barnacle_trio._beam.processes.router import Processes, Router
from barnacle_trio.etf import Atom, Pid, Reference
from barnacle_trio.etf._speed import NO_TERM, take_frames, write_frame
from .wire import MONITOR_EXIT_PREFIX, Op


class FastTable(table.ProcessTable):
    """A process table that can delay creating a process until its pid is first looked up."""

    def __init__(self) -> None:
        super().__init__()
        # Maps an encoded pid to a callback that creates its process.
        self.deferred: dict[bytes, Callable[[], object]] = {}

    @override
    def find(self, target: Pid | Atom) -> table.ProcessEntry | None:
        if target.wire in self.deferred:
            self.deferred[target.wire]()
        return super().find(target)


class FastMonitors(Monitors):
    """Sends monitor exit signals to other nodes without decoding the pids and references."""

    @override
    def _send_monitor_exit(self, key: table.WatchKey, target: bytes, reason: Any) -> None:
        node = watcher_node(key)
        connection = self._signals.get(node)  # type: ignore[arg-type]  # a str equals its NodeName
        if connection is not None and connection.capabilities.supports_fragments:
            prefix = b"".join((MONITOR_EXIT_PREFIX, target, key))
            frame = write_frame(prefix, reason, self._signals.limits)
            if frame is not None and connection.writer.try_send_frame(frame):
                return

        super()._send_monitor_exit(key, target, reason)


class FastProcesses(Processes):
    """A `Processes` that uses `FastTable` and `FastMonitors`, and has a handler for erpc calls."""

    table_class = FastTable
    monitors_class = FastMonitors

    table: FastTable
    handle_erpc_call: Callable[[Connection, Any, Any], bool]

    def register_erpc_handler(self, handler: Callable[[Connection, Any, Any], bool]) -> None:
        """Set the function that tries to handle each spawn request on the fast path.

        ``handler`` receives the connection, and the request's control tuple and arguments. If it
        returns False, the request goes to the handler that was set with `register_spawn_handler`.
        """
        self.handle_erpc_call = handler


class FastRouter(Router):
    """Delivers common messages, calls and replies directly from the received bytes."""

    _processes: FastProcesses

    @override
    def on_data(self, connection: Connection, data: bytes) -> int:
        self._processes.reading_from = connection.peer.name
        consumed_bytes, message_count = take_frames(
            data,
            connection.pid_prefix,
            connection.capabilities.uses_dist_header,
            self._limits,
            self._processes.table.by_wire,
            self._processes.table.watches(connection.peer.name),
            table.MAX_LINKS_OR_MONITORS,
            self._processes.calls,
            partial(self._on_rpc_signal, connection),
        )
        connection.received_messages += message_count
        return consumed_bytes

    def _on_rpc_signal(self, connection: Connection, signal: Any, payload: Any) -> bool:
        """Handle a spawn request, spawn reply or monitor exit that belongs to a remote call.

        ``payload`` is `NO_TERM` if there is no payload. Returns False to leave the signal to the
        slow path.
        """
        spawned: Pid | None = None
        match signal:
            case (Op.SPAWN_REQUEST, _, _, _, _, _):
                return self._processes.handle_erpc_call(connection, signal, payload)
            case (Op.PAYLOAD_MONITOR_P_EXIT, _, Pid(), Reference() as ref) if (
                payload is not NO_TERM
            ):
                pass
            case (Op.SPAWN_REPLY, Reference() as ref, Pid(), int(), Pid() as spawned) if (
                payload is NO_TERM
            ):
                pass
            case _:
                return False

        call = self._processes.calls.get(ref.wire)
        if call is None or call.peer != connection.peer.name:
            return False

        if spawned is None:
            call.down(payload)
        else:
            call.started(spawned.wire)
        return True
