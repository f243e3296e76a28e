"""Keeps the plan and the transport in step: follows connection changes, and prunes peers."""

import logging
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextlib import suppress
from dataclasses import replace

import trio

from barnacle_trio._base.errors import DisconnectError, DiscoveryError, WrongNode
from barnacle_trio._base.events import DownReason, NodeDown, NodeUp, RefreshResult
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import CRASH_INTERVAL, LogLimiter, RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.user_code import log_cleanup_errors
from barnacle_trio._base.values import SettableValue
from barnacle_trio._core.strategy import Discovery, DiscoveryWarmingUp, partition_names
from barnacle_trio._core.transport import (
    PeerChange,
    PeerDown,
    PeerDownReason,
    supports,
    unwrap_transport,
)
from barnacle_trio._status.tracker import PEER_BATCH_SIZE
from .assumed_peers import AssumedPeers
from .dials import DialTasks
from .hooks import hooks_of
from .options import BarnacleConfig
from .pacing import Pacing
from .plan import Plan

logger = logging.getLogger("barnacle_trio.barnacle")

# Seconds between two `list_nodes` calls on a transport that does not report connection changes.
CONNECTION_POLL_INTERVAL = 1.0

CANCELLED_CONNECT_MESSAGE = (
    "[%s] connect() was cancelled after dial_timeout, which ended the connection to %s. It must "
    "return once the connection is up, and leave the connection to another task"
)
INVALID_NAMES_MESSAGE = (
    "[%s] %s must return node names like app@host; ignoring %d of its results, such as %s"
)


class Connections:
    """The connections of one barnacle. ``nodes`` holds the peers that `Plan.counts`."""

    def __init__(
        self,
        config: BarnacleConfig,
        plan: Plan,
        pacing: Pacing,
        emit: Callable[..., None],
        *,
        once: bool,
    ) -> None:
        _strategy, self._transport, self._local, self._options = config
        self._name = config.options.name
        self._plan = plan
        self._pacing = pacing
        self._emit = emit
        self._overview = hooks_of(config.transport, config.local).overview
        self._is_subscribed = supports(config.transport, "subscribe")

        self.nodes: SettableValue[frozenset[NodeName]] = SettableValue(frozenset())
        sync = None if self._is_subscribed else self.sync
        self.dials = DialTasks(config, plan, sync, self._on_rename, once=once)
        self._assumed = AssumedPeers(self._local, plan, self._options.prune_after, enabled=not once)

        # Maps a listed name to the name that the node really uses. DNS may change the letter case.
        self._aliases: dict[NodeName, NodeName] = {}

        self._log = RateLimitedLogger(logger, interval=CRASH_INTERVAL)
        self._disconnect_failures = LogLimiter(CRASH_INTERVAL)
        # The peers that the last pruning left connected, and since when their pruning has failed.
        self._kept_since: dict[NodeName, float] = {}

        self._sync_lock = trio.Lock()
        self._last_started_sync = 0
        self._last_successful_sync = 0
        self._changed_during_sync: set[NodeName] | None = None

    # -- Connection changes ------------------------------------------------------------------------

    def on_peer_change(self, change: PeerChange) -> None:
        """Handle a change that the transport reports to its subscribers."""
        name = change.node
        if self._changed_during_sync is not None:
            self._changed_during_sync.add(name)

        if isinstance(change, PeerDown):
            self._handle_loss(name, change.reason)
            return

        if not self._plan.is_connected(name, creation=change.creation):
            self._handle_loss(name, "replaced")
        self._handle_connection(
            name, change.creation, hidden=change.hidden, is_visible=not change.hidden
        )

    def _handle_connection(
        self,
        name: NodeName,
        creation: int | None = None,
        *,
        hidden: bool | None = None,
        is_visible: bool,
        may_trigger_round: bool = True,
    ) -> None:
        """Record a connection. ``hidden`` is None unless the transport has reported the change."""
        if name == self._local:
            return

        now = trio.current_time()
        was_connected = self._plan.is_connected(name)
        is_managed = self._plan.up(name, now, creation=creation or 0)
        if may_trigger_round and not is_managed and not was_connected:
            self._pacing.unlisted_peer_connected()
        self._assumed.record_up(name, now, is_visible=is_visible)

        if self._plan.counts(name):
            self._add_node(name)
        self._overview.up(name, creation=creation, hidden=hidden)
        self.dials.record_connection(name)
        if not was_connected:
            self.dials.hurry_after_return(name)

    def _add_node(self, name: NodeName) -> None:
        if name not in self.nodes.value:
            self.nodes.value |= {name}
            self._emit(NodeUp, node=name)

    def _remove_node(self, name: NodeName, reason: DownReason) -> None:
        if name in self.nodes.value:
            self.nodes.value -= {name}
            self._emit(NodeDown, node=name, reason=reason)

    def _handle_loss(self, name: NodeName, reason: PeerDownReason) -> None:
        now = trio.current_time()
        loss = self._plan.down(name, reason, now)
        if loss is None:
            return

        changed = self._assumed.record_down(name, loss.reason, now)
        self._overview.down(name, loss.reason)
        self._remove_node(name, loss.reason)
        self._apply_assumptions(changed)

        # After a departure, an early round would make sources such as `peers_of` log a warning.
        if loss.is_first and loss.reason != "left":
            self._pacing.start_fast_polling()
        self.dials.wake()

    def _apply_assumptions(self, changed: Iterable[NodeName]) -> None:
        """Report the peers whose `Assumption` has changed."""
        for name in changed:
            if self._plan.counts(name):
                self._add_node(name)
            else:  # Its connection stays open, as it would have without the outage.
                self._remove_node(name, "pruned")

            if self._plan.find(name) is None:
                self.dials.mark_finished([name])
            self._overview.update_peer(name)
            self.dials.wake()

    def _on_rename(self, name: NodeName, new_name: NodeName) -> None:
        """Record that the node that was dialled as ``name`` calls itself ``new_name``."""
        self._aliases = {
            listed: new_name if actual == name else actual
            for listed, actual in self._aliases.items()
        }
        self._aliases[name] = new_name
        self._aliases.pop(new_name, None)

        if self._plan.is_connected(new_name):
            self._add_node(new_name)
        self._overview.forget_if_absent(name)
        self._overview.update_peer(name)

    async def sync(self, *, may_trigger_round: bool = True) -> None:
        """List the transport's connections and apply the differences to the plan.

        The list is always fresh: ``list_nodes`` is called after this method is entered. Concurrent
        callers may share one list. If ``may_trigger_round`` is true, a new connection to a peer
        that discovery has not listed causes an early discovery round.

        Raises:
          DiscoveryError: the transport could not list its nodes.
        """
        last_sync_before_call = self._last_started_sync
        async with self._sync_lock:
            if self._last_successful_sync > last_sync_before_call:
                return  # A listing that started after this call has just succeeded.

            self._last_started_sync += 1
            changed: set[NodeName] = set()
            self._changed_during_sync = changed
            timed_out = self.dials.take_timed_out_while_connected()
            try:
                connected = await self._list_nodes(self._transport.list_nodes, "list_nodes")
                for name in sorted(timed_out - connected):
                    self._log.warning(CANCELLED_CONNECT_MESSAGE, self._name, name)

                visible = await self._list_visible(connected)
                differences = (connected ^ self._plan.connected()) - {self._local}
                for count, name in enumerate(sorted(differences), start=1):
                    if count % PEER_BATCH_SIZE == 0:
                        await trio.lowlevel.checkpoint()

                    if name in changed:
                        continue  # The transport reported a change that is newer than the listing.
                    if name in connected:
                        self._handle_connection(
                            name, is_visible=name in visible, may_trigger_round=may_trigger_round
                        )
                    else:
                        self._handle_loss(name, "lost")
                self._last_successful_sync = self._last_started_sync
            finally:
                self._changed_during_sync = None

    async def watch(self) -> None:
        """Call `sync` for the connections that the transport does not report.

        Those that are older than the barnacle are listed immediately, because they may end before a
        round succeeds. If the transport reports no changes, it is also polled.
        """
        with suppress(DiscoveryError):  # The next round reports the error.
            await self.sync(may_trigger_round=False)

        while not self._is_subscribed:
            await trio.sleep(min(CONNECTION_POLL_INTERVAL, self._options.poll_interval))
            try:
                await self.sync()
            except DiscoveryError as error:
                logger.debug("[%s] %s", self._name, error)

    async def _list_nodes(
        self, method: Callable[[], Awaitable[Iterable[str]]], method_name: str
    ) -> frozenset[NodeName]:
        """Call a transport method that lists nodes. Any failure becomes a `DiscoveryError`."""
        timeout = self._options.dial_timeout
        label = f"the transport's {method_name}"
        try:
            with trio.move_on_after(timeout) as scope, log_cleanup_errors(label):
                names = await method()
            if scope.cancelled_caught:
                raise trio.TooSlowError(f"no response within {timeout:g} s")
            if isinstance(names, (str, bytes)) or not isinstance(names, Iterable):
                raise TypeError(f"expected an iterable of node names, got {type(names).__name__}")
            valid, invalid = partition_names(names)
        except Exception as error:
            raise DiscoveryError(f"{label} failed: {safe_repr(error, 200)}") from error

        if invalid:
            self._log.warning(INVALID_NAMES_MESSAGE, self._name, label, len(invalid), min(invalid))
        return valid

    async def _list_visible(self, connected: frozenset[NodeName]) -> frozenset[NodeName]:
        """Return the visible ones of the ``connected`` peers, if `AssumedPeers` has to know."""
        new_names = connected - self._plan.connected()
        if not self._assumed.accepts_peers or all(map(self._plan.is_listed, new_names)):
            return connected

        # A wrapper that replaces `list_nodes` has no `list_visible`, but may list its base's peers.
        for transport in self._transport, unwrap_transport(self._transport):
            if supports(transport, "list_visible"):
                try:
                    return await self._list_nodes(transport.list_visible, "list_visible")
                except DiscoveryError as error:  # This must not fail a round that has a result.
                    logger.debug("[%s] %s", self._name, error)
                    return frozenset()
        return connected

    # -- Steps of a round --------------------------------------------------------------------------

    def resolve_aliases(self, discovery: Discovery) -> Discovery:
        """Replace the node names in a discovery result by the names that the nodes really use."""
        if not self._aliases:
            return discovery

        # If a node no longer answers to its alias, go back to the name that the strategy lists.
        errors = self._plan.errors(trio.current_time())
        self._aliases = {
            listed: actual
            for listed, actual in self._aliases.items()
            if not isinstance(errors.get(actual), WrongNode)
        }
        nodes = frozenset(self._aliases.get(name, name) for name in discovery.nodes)
        return replace(discovery, nodes=nodes)

    async def apply_discovery(self, discovery: Discovery) -> None:
        """Apply a discovery result to the plan, adding peers in batches so other tasks can run."""
        now = trio.current_time()
        new_names = self._plan.unknown(discovery.nodes)
        # The last batch is applied with the whole result.
        for start in range(0, len(new_names) - PEER_BATCH_SIZE, PEER_BATCH_SIZE):
            batch = frozenset(new_names[start : start + PEER_BATCH_SIZE])
            self._adopt(self._plan.add_listed(batch, now))
            await trio.lowlevel.checkpoint()

        effects = self._plan.apply_discovery(discovery, now)
        self._adopt(effects.adopted)
        self.dials.mark_finished(effects.dropped)
        if not isinstance(discovery.error, DiscoveryWarmingUp):
            self._apply_assumptions(self._assumed.record_round(discovery.kind, now))

    def record_failed_round(self) -> None:
        self._apply_assumptions(self._assumed.record_round("failed", trio.current_time()))

    def _adopt(self, names: Iterable[NodeName]) -> None:
        for name in sorted(names):
            self._add_node(name)
            self._pacing.reset_unlisted_cooldown()

    async def prune(self) -> RefreshResult:
        """Disconnect the peers that are due. The result has ``disconnected`` and ``failed``."""
        await trio.lowlevel.checkpoint()  # Do not take peers for pruning after a cancellation.
        visible = None
        if self._options.prune == "all" and supports(self._transport, "list_visible"):
            visible = await self._list_nodes(self._transport.list_visible, "list_visible")

        pruner = self._plan.pruner
        names = pruner.take(trio.current_time(), visible=visible)
        if not names:
            self._kept_since = {}
            return RefreshResult()

        errors: dict[NodeName, Exception] = {}
        try:
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(self._disconnect, name, errors)
            if not self._is_subscribed:
                await self.sync()
        finally:
            kept = [name for name in names if not pruner.finish(name, trio.current_time())]

        no_effect = "disconnect() returned, but the node is still connected"
        now = trio.current_time()
        self._kept_since = {name: self._kept_since.get(name, now) for name in kept}
        for name, since in self._kept_since.items():
            # `disconnect` may only start to close the connection, so allow some time for that.
            if name not in errors and now - since >= self._options.dial_timeout:
                self._log_disconnect_failure(name, no_effect, kind="no effect")

        return RefreshResult(
            disconnected=frozenset(names).difference(kept),
            failed={name: errors.get(name) or DisconnectError(no_effect) for name in kept},
        )

    async def _disconnect(self, name: NodeName, errors: dict[NodeName, Exception]) -> None:
        await trio.lowlevel.checkpoint()  # Do not call the transport after a cancellation.
        timeout = self._options.dial_timeout
        try:
            with trio.move_on_after(timeout) as scope, log_cleanup_errors(f"disconnecting {name}"):
                await self._transport.disconnect(name)
            if scope.cancelled_caught:
                errors[name] = DisconnectError(f"disconnect() did not finish within {timeout:g} s")
                self._log_disconnect_failure(name, str(errors[name]), kind="timeout")
        except Exception as error:
            errors[name] = error
            kind = (name, type(error).__name__)
            self._log_disconnect_failure(name, safe_repr(error, 200), kind=kind)

    def _log_disconnect_failure(self, name: NodeName, reason: str, *, kind: Hashable) -> None:
        """Log a warning, unless one of the same kind was logged recently."""
        if passed := self._disconnect_failures.record(kind, trio.current_time()):
            logger.warning("[%s] cannot disconnect %s: %s%s", self._name, name, reason, passed.note)
