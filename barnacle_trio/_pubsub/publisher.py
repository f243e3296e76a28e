"""Sends broadcasts to local subscribers, and to the adapters of other nodes.

A node that is joining does not know all adapters yet. Its broadcast goes to local subscribers
immediately, to the known adapters within a second, and to the others when the join has ended. So a
slow join delays no receiver that is already there, even if the caller has a timeout.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Any

import trio

from barnacle_trio._base.errors import ConnectError
from barnacle_trio._base.formatting import shorten
from barnacle_trio._beam.protocol import pg
from barnacle_trio._node.node import Node
from barnacle_trio._node.runtime import Runtime
from barnacle_trio.etf import Atom, EncodeError, Pid
from barnacle_trio.etf._encode import encode_bare
from barnacle_trio.etf._terms import Encoded
from .bursts import Bursts
from .notices import Notices
from .protocol import FORWARD, SCOPE

logger = logging.getLogger("barnacle_trio.pubsub")


@dataclass(slots=True, eq=False)
class _EarlyBroadcast:
    """A broadcast that waits for the join."""

    topic: str
    message: Encoded
    offered_to: set[Pid] = field(default_factory=set)
    blocked: list[Pid] = field(default_factory=list)  # Their queues were full.
    error: EncodeError | None = None


class Publisher:
    """The sending half of a `PubSub`.

    Args:
      node: the local node.
      runtime: the parts of that node.
      name: the name of the pubsub.
      group: the group in which every node has an adapter.
      notices: is told of each topic and adapter that is used.
      deliver_local: passes a topic's name, a term and a dispatcher to local subscribers.
      check_open: raises `trio.ClosedResourceError` if the pubsub was closed.
    """

    def __init__(
        self,
        node: Node,
        runtime: Runtime,
        name: str,
        group: Atom,
        notices: Notices,
        *,
        deliver_local: Callable[[str, Any, Atom], None],
        check_open: Callable[[], None],
    ) -> None:
        self._node = node
        self._runtime = runtime
        self._name = name
        self._group = group
        self._group_key = pg.key_and_copy(group)[0]
        self._notices = notices
        self.bursts = Bursts(runtime.peers, runtime.phase, runtime.nursery)
        self._deliver_local = deliver_local
        self._check_open = check_open
        self._early: dict[_EarlyBroadcast, None] = {}  # Oldest first.
        self._warned_no_peers = False

    async def send_to_one(self, node_name: str, topic: str, term: Any, dispatcher: Atom) -> None:
        """Implement `PubSub.direct_broadcast`."""
        if node_name == self._node.name:
            await trio.lowlevel.checkpoint()
            self._deliver_local(topic, term, dispatcher)
            return

        await self._node.send((self._group, node_name), (FORWARD, topic, term, dispatcher))
        self._notices.record_topic(topic)
        await self._runtime.raise_if_leaving()

    async def send_to_all(self, topic: str, term: Any, dispatcher: Atom) -> None:
        """Implement `PubSub.broadcast`."""
        message: Any = FORWARD, topic, term, dispatcher
        if self._runtime.joining.must_wait(self._early):
            await trio.lowlevel.checkpoint_if_cancelled()
            self._runtime.check_open()
            # All subscribers must get the same value, even if the caller changes it meanwhile.
            message = Encoded(bytes(encode_bare(message, limits=self._runtime.settings.limits)))
            self._deliver_local(topic, term, dispatcher)
            self._notices.record_topic(topic)
            blocked = await self._send_early(_EarlyBroadcast(topic, message))
        else:
            adapters = await self._find_adapters()
            blocked = self._send_now(adapters, topic, term, dispatcher)
            if not adapters:
                await self._report_no_adapters()
        await self._finish(blocked, topic, message)

    def start_sending_to_all(
        self, topic: str, term: Any, dispatcher: Atom
    ) -> Callable[[], Awaitable[None]] | None:
        """Do the part of `send_to_all` that needs no Trio task. Return the rest, if any."""
        runtime = self._runtime
        runtime.check_open()
        if (
            runtime.phase.is_draining
            or runtime.joining.must_wait(self._early)
            or runtime.groups.scope(SCOPE).is_discovering()
        ):
            return partial(self.send_to_all, topic, term, dispatcher)

        adapters = self._get_adapters()
        if blocked := self._send_now(adapters, topic, term, dispatcher):
            return partial(self._finish, blocked, topic, (FORWARD, topic, term, dispatcher))
        if not adapters:
            self._warn_of_no_adapters()
        return None

    def _send_now(self, adapters: list[Pid], topic: str, term: Any, dispatcher: Atom) -> list[Pid]:
        """Send to adapters and local subscribers. Return the adapters whose queue is full."""
        message = FORWARD, topic, term, dispatcher
        more = bool(adapters) and self.bursts.may_defer()
        blocked = [adapter for adapter in adapters if not self._try_send(adapter, message, more)]
        self._deliver_local(topic, term, dispatcher)
        self._notices.record_topic(topic)
        self._notices.record_finished_broadcast(topic)
        self.bursts.record_sent()
        return blocked

    async def _finish(self, blocked: list[Pid], topic: str, message: Any) -> None:
        """Send to the adapters whose queue was full. Without any, this is not a checkpoint."""
        if blocked:
            async with trio.open_nursery() as nursery:
                for adapter in blocked:
                    nursery.start_soon(self._send, adapter, topic, message)
        await self._runtime.raise_if_leaving()

    async def _find_adapters(self) -> list[Pid]:
        """Return the adapters of other nodes. This waits up to 1 s for the join and new peers."""
        runtime = self._runtime
        runtime.check_open()
        await runtime.joining.wait_briefly(runtime.groups.scope(SCOPE).wait_for_discovery)
        return self._get_adapters()

    def _get_adapters(self) -> list[Pid]:
        members = self._runtime.groups.scope(SCOPE).counts_by_key(self._group_key)
        adapters = [member for member in members if member.node.name != self._runtime.name]
        # A new or returning adapter must learn of its loss before it gets the next broadcast.
        self._notices.record_adapters(adapters)
        return adapters

    @trio.lowlevel.enable_ki_protection  # It acts for other tasks.
    async def _send_early(self, broadcast: _EarlyBroadcast) -> list[Pid]:
        """Send to all adapters that are found during the join. Return those whose queue is full."""
        joining = self._runtime.joining
        was_joining = joining.is_active  # Otherwise, it only must not overtake the others.
        self._early[broadcast] = None
        try:
            self._catch_up(await self._find_adapters())
            if was_joining:
                await joining.wait()
                self._catch_up(await self._find_adapters())
        except BaseException:
            for adapter in self._notices.get_adapters():
                if adapter not in broadcast.offered_to or adapter in broadcast.blocked:
                    self._notices.report_cancelled_broadcast(adapter, broadcast.topic)
            raise
        finally:
            del self._early[broadcast]
            self._notices.record_finished_broadcast(broadcast.topic)

        if broadcast.error is not None:
            raise broadcast.error
        if not broadcast.offered_to:
            await self._report_no_adapters()
        return broadcast.blocked

    def _catch_up(self, adapters: list[Pid]) -> None:
        """Send each adapter the early broadcasts that it lacks, because tasks wake in any order."""
        self._check_open()
        for adapter in adapters:
            for broadcast in self._not_offered_to(adapter):
                broadcast.offered_to.add(adapter)
                try:
                    if not self._try_send(adapter, broadcast.message):
                        broadcast.blocked.append(adapter)
                except EncodeError as error:  # With its header, the message is too large.
                    broadcast.error = error

    def _not_offered_to(self, adapter: Pid) -> list[_EarlyBroadcast]:
        """Return the early broadcasts that an adapter lacks, which are always the newest ones."""
        newest_first = takewhile(
            lambda broadcast: adapter not in broadcast.offered_to, reversed(self._early)
        )
        return list(newest_first)[::-1]

    def _try_send(self, adapter: Pid, message: Any, more: bool = False) -> bool:
        try:
            if more:
                self._runtime.messaging.send_nowait(adapter, message, more=True)
            else:
                self._node.send_nowait(adapter, message)
        except trio.WouldBlock:
            return False
        return True

    async def _send(self, adapter: Pid, topic: str, message: Any) -> None:
        name = adapter.node.name
        try:
            await trio.lowlevel.checkpoint()
            if name not in self._node.nodes.value | self._node.hidden_nodes.value:
                return  # The node has disconnected, so its adapter has left the group.
            # Not `Node.send`: the error of a drain would reach the caller in an exception group.
            await self._runtime.messaging.send(adapter, message)
        except trio.Cancelled:
            self._notices.report_cancelled_broadcast(adapter, topic)
            raise
        except ConnectError as error:
            logger.debug("[%s] disconnected before a broadcast could be sent: %s", name, error)

    async def _report_no_adapters(self) -> None:
        """Raise if a drain has kept the node from meeting its peers. Otherwise, warn once."""
        if self._runtime.joining.was_interrupted:
            await self._runtime.raise_drained()
        self._warn_of_no_adapters()

    def _warn_of_no_adapters(self) -> None:
        connected = self._node.nodes.value | self._node.hidden_nodes.value
        if connected and not self._warned_no_peers:
            self._warned_no_peers = True
            logger.warning(
                "no connected node has a pubsub named %s: check the name, which is case-sensitive. "
                "Connected: %s",
                self._name,
                shorten(", ".join(sorted(connected)), 200),
            )
