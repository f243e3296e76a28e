"""The fast path for calling a function on another node."""

from typing import Any, override

from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.processes.rpc import ERPC, EXECUTE_CALL, MONITOR, RpcCall, RpcClient
from barnacle_trio._beam.protocol.frames import Flag
from barnacle_trio.etf import Pid
from barnacle_trio.etf._speed import write_frame
from .wire import SPAWN_REQUEST_PREFIX, encoded

# The function and the options in the spawn request that ``erpc:call`` sends.
ERPC_FUNCTION = (ERPC, EXECUTE_CALL, 4)
ERPC_OPTIONS = [MONITOR]

_SPAWN_FLAG = int(Flag.SPAWN)


class FastRpcClient(RpcClient):
    """Builds spawn requests from a pre-encoded control message."""

    def __init__(self, pid: Pid, group_leader: Pid, processes: Processes) -> None:
        super().__init__(pid, group_leader, processes)
        # Everything after the reference is the same in all requests.
        self._request_suffix = (
            pid.wire + group_leader.wire + encoded(ERPC_FUNCTION) + encoded(ERPC_OPTIONS)
        )

    @override
    def start_call_nowait(self, node: str, arguments: list[Any]) -> RpcCall | None:
        connection = self._signals.get(node)  # type: ignore[arg-type]  # a str equals its NodeName
        if connection is None or not connection.capabilities.supports_fragments:
            return None
        if not connection.capabilities.agreed_bits & _SPAWN_FLAG:
            return None

        ref = self._processes.identifiers.next_reference()
        prefix = b"".join((SPAWN_REQUEST_PREFIX, ref, self._request_suffix))
        frame = write_frame(prefix, arguments, self._signals.limits)
        if frame is None:
            return None

        request = RpcCall(ref, connection.peer.name, self._processes, self._pid)
        if not connection.writer.try_send_frame(frame):
            del self._processes.calls[ref]
            return None
        return request
