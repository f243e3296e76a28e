"""Receives the lock requests of peers, as ``global_name_server`` does."""

from functools import partial
from typing import Any

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.peers import PeerTable
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._owners.keys import term_key
from barnacle_trio._owners.rules.inputs import Answer, Operation
from barnacle_trio.etf import Atom, EncodeError, Pid, Reference
from .batches import read_batch, write_reply
from .driver import Driver


class LockServer:
    """It runs in callbacks, without a task, so a lock is free as soon as the release arrives."""

    def __init__(self, driver: Driver, peers: PeerTable) -> None:
        self._driver = driver
        self._peers = peers
        self._processes = driver.processes
        self._pid = self._processes.identifiers.make_pid()
        self._processes.serve(self._pid, lambda _peer, _message: None)
        self._monitors: dict[Pid, Reference] = {}

    def handle_batch(self, peer: NodeName, caller: Pid, items: Any) -> Any:
        """Handle a batch from a Python peer, and return the reply; see `LockBatches`."""
        batch = read_batch(items)
        if batch is None or caller.node.name != peer:
            self._driver.log.warning("[%s] refusing an invalid lock request", peer)
            return False

        requester = term_key(caller)
        with self._driver as machine:
            return write_reply([machine.requested(*item, requester, caller) for item in batch])

    def handle_call(self, peer: NodeName, caller: Pid, request: Any) -> bool:
        """Handle a ``set_lock`` or ``del_lock`` request from a peer, and return the reply."""
        match request:
            case (Atom(name=name), (resource, requester)) if caller.node.name == peer:
                operation = Operation.RELEASE if name == "del_lock" else Operation.REQUEST
            case _:
                self._driver.log.warning("[%s] refusing an invalid lock request", peer)
                return False

        try:
            key, requester_key = term_key(resource), term_key(requester)
        except EncodeError as error:
            # Without a key, there is no way to know whether another process holds it.
            self._driver.log.warning("[%s] refusing a lock with an invalid name: %s", peer, error)
            return False

        with self._driver as machine:
            answer = machine.requested(operation, key, requester_key, caller)
        self._update_monitor(peer, caller)
        return answer is Answer.GRANTED

    def _update_monitor(self, peer: NodeName, owner: Pid) -> None:
        """Monitor a process for as long as it has grants, because its end releases them."""
        has_grants = bool(self._driver.machine.grants.keys_of(owner))
        if has_grants and owner not in self._monitors:
            ref = self._monitors[owner] = self._processes.identifiers.make_reference()
            on_down = partial(self._on_owner_down, owner)
            self._processes.monitors.add(ref, peer, owner, self._pid, on_down)
        elif not has_grants and owner in self._monitors:
            self._processes.monitors.demonitor(self._monitors.pop(owner))

    def _on_owner_down(self, owner: Pid, reason: Any) -> None:
        del self._monitors[owner]
        # After a disconnect, the process may still be running, so the machine keeps its grants.
        if reason is not NOCONNECTION or owner.node.name in self._peers:
            with self._driver as machine:
                machine.owner_exited(owner)
