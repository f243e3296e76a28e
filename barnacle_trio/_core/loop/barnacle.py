"""The `Barnacle` class: the tasks of a barnacle, and the methods that observe and control them.

`Barnacle._run` owns this tree. `_scope` and `_poll_scope` are cancel scopes::

    _scope                        cancelled by shutdown, the end of a drain, or too many crashes
    '-- nursery
        |-- (its body)            keeps a starting node joining, until the first dials have ended
        |-- process               answers other nodes, if there is a ``registered_name``
        |-- strategy              the strategy's ``serve``, if any; restarted after a crash
        |-- watch                 lists the connections that the transport does not report
        |-- node watcher          fails waiting callers when the node has left the cluster
        |-- alone warning
        '-- poller                enters a new `_poll_scope` after each pause
            _poll_scope           cancelled by pause, or the start of a drain
            '-- nursery
                |-- (its body)    `Poller.run`, the rounds; restarted after a crash
                '-- dials         starts one task for each dial

If the strategy announces the node, as `gossip` does, its task belongs to the node; see `Departure`.
Events need no task: `Listeners` puts them into memory channels, and never waits for a reader.
"""

import logging
import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.blocks import DualBlock
from barnacle_trio._base.errors import (
    BarnacleCrashed,
    BarnacleError,
    BarnaclePaused,
    ConfigurationError,
)
from barnacle_trio._base.events import (
    BarnacleState,
    Draining,
    Event,
    NodeUp,
    Paused,
    RefreshResult,
    Resumed,
)
from barnacle_trio._base.formatting import safe_repr, shorten
from barnacle_trio._base.home_thread import HomeThread
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.phase import Phase
from barnacle_trio._base.task_context import is_serving_peer
from barnacle_trio._base.user_code import DRAIN_CANCEL_DELAY, let_cancellations_spread
from barnacle_trio._base.validation import check_count, check_seconds, is_number
from barnacle_trio._base.values import AsyncValue
from barnacle_trio._core.strategy import TRANSPORT, ServedStrategy
from barnacle_trio._core.supervision.restarts import catch_crash
from barnacle_trio._core.supervision.supervisor import Stoppable
from barnacle_trio._core.transport import supports
from barnacle_trio._status.barnacle_counts import BarnacleCounts
from barnacle_trio._status.journal import Timestamp
from barnacle_trio._status.model import (
    ANSWER_KINDS,
    BarnacleInfo,
    PeerStatus,
    ReadOnlyDict,
    Rounds,
    Status,
    utc,
)
from .hooks import hooks_of
from .listeners import Listeners
from .options import BarnacleConfig
from .poller import Poller
from .strategy_service import LEAVE_TIMEOUT, Departure, supervise_service

# Seconds after its start at which a barnacle warns that it has found no other node.
ALONE_WARNING_DELAY = 5.0


class Barnacle(Stoppable):
    """Keeps nodes connected. Created by `open_barnacle` and `serve_barnacle`.

    The object stays valid when its poller is restarted. After the barnacle has ended, `name`,
    `status` and ``nodes.value`` still report its last state, and `shutdown` returns immediately.
    All other methods that control it, wait for nodes or open a listener raise
    `trio.ClosedResourceError`.
    """

    def __init__(self, config: BarnacleConfig) -> None:
        self._config = config
        self._thread = HomeThread()
        hooks = hooks_of(config.transport, config.local)
        self._joining = hooks.joining
        self._overview = hooks.overview
        self._journal = self._overview.journal
        self._listeners = Listeners(
            self.name,
            trio.current_time,
            lambda: self.nodes.value,
            partial(self._journal.record, "missed", logging.WARNING, barnacle=self.name),
        )
        self._poller = Poller(config, self._listeners.emit)
        self._reporter = self._poller.reporter

        self._state: BarnacleState = "running"
        self._state_since = self._journal.now()
        self._state_changed = trio.Event()
        self._paused_by: str | None = None
        self._resume_at: Timestamp | None = None
        self._is_leaving = False  # A drain has begun.
        self._has_left = False  # A drain has finished.
        self._drain_lock = trio.Lock()
        self._crash: BarnacleCrashed | None = None

        self._scope = trio.CancelScope()
        self._join_scope = trio.CancelScope()
        self._poll_scope = trio.CancelScope()
        self._strategy_ready = trio.Event()  # The first round waits for this.
        self._poller_stopped = trio.Event()
        self._poller_stopped.set()
        self._ended = trio.Event()
        self._has_node = hooks.phase is not None
        self._phase = hooks.phase or Phase()  # Only a `Node` reports that it has closed.
        self._departure = Departure(config, hooks.withdrawals, self._phase)
        self._is_supervised = trio.Event()
        # The scope of each waiting caller, and whether that caller is serving a call from a peer.
        self._waiters: dict[trio.CancelScope, bool] = {}

    # -- Tasks -------------------------------------------------------------------------------------

    async def _run(self, started: Callable[[], None]) -> None:
        """Run all tasks until the barnacle ends. Call ``started`` once it can be used."""
        with ExitStack() as stack:
            stack.callback(self._ended.set)
            # This must exit after `_close`, whose `ShutDown` a full listener can still miss.
            stack.enter_context(self._overview.barnacle_totals.counting(self.name, self._counts))
            stack.callback(self._close)
            for listener in self._config.options.listeners:
                self._listeners.add(listener)

            stack.enter_context(self._poller.attached())
            self._overview.barnacles.append(self)
            stack.callback(self._overview.barnacles.remove, self)

            with self._scope:
                async with open_background(f"barnacle {self.name!r}", BarnacleCrashed) as nursery:
                    await self._register_process(nursery)
                    self._start_tasks(nursery)
                    try:
                        await self._join(started)
                        await trio.sleep_forever()
                    finally:
                        await self._departure.stop_service()  # noqa: ASYNC102 - it is shielded

        if self._crash is not None:
            raise self._crash

    async def _join(self, started: Callable[[], None]) -> None:
        with self._join_scope, self._joining.include_barnacle(self._poller.dials.hurry):
            started()
            await self._poller.wait_for_first_dials()
            if self._is_leaving:  # The node's drain ends the join.
                await trio.sleep_forever()

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        strategy = self._config.strategy
        if isinstance(strategy, ServedStrategy):
            serve = partial(self._serve_strategy, strategy)
            self._departure.start_service(nursery, serve, self._task_name("strategy"))
        else:
            self._strategy_ready.set()

        nursery.start_soon(self._poller.connections.watch, name=self._task_name("watch"))
        nursery.start_soon(self._watch_node, name=self._task_name("node watcher"))
        nursery.start_soon(self._warn_if_alone, name=self._task_name("alone warning"))
        nursery.start_soon(self._poll_unless_paused, name=self._task_name("poller"))

    async def _poll_unless_paused(self) -> None:
        """Run the poller while the state is ``running``, and end a timed pause when it is due."""
        while True:
            await trio.lowlevel.checkpoint()
            self._state_changed = trio.Event()
            if self._state == "running":
                self._poll_scope = trio.CancelScope()
                self._poller_stopped = trio.Event()
                try:
                    with self._poll_scope:
                        await self._supervise_poller()
                finally:
                    self._poller_stopped.set()
                continue

            with trio.move_on_at(math.inf if self._resume_at is None else self._resume_at.clock):
                await self._state_changed.wait()
            if self._resume_at is not None and trio.current_time() >= self._resume_at.clock:
                self._resume()

    async def _supervise_poller(self) -> None:
        """Run the rounds and the dials. Dials continue while crashed rounds wait to restart."""
        await self._strategy_ready.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poller.dials.run, name=self._task_name("dials"))
            with self._end_after_too_many_crashes():
                await self._run_rounds(nursery)

    async def _run_rounds(self, nursery: trio.Nursery) -> None:
        poller = self._poller
        while True:
            started_at = trio.current_time()
            error = await catch_crash(self.name, partial(poller.run, nursery))
            if error is None:
                return

            delay = poller.restarts.record_crash(started_at)
            self._reporter.record_crash(error, gives_up=delay is None)
            if delay is None:
                raise poller.restarts.limit_error() from error
            del error  # Its traceback holds the strategy's local variables.
            await poller.wait_for_restart(delay)

    async def _serve_strategy(self, strategy: ServedStrategy) -> None:
        changed = self._poller.pacing.strategy_changed
        with self._end_after_too_many_crashes():
            await supervise_service(strategy, self._config, changed, self._strategy_ready)

    @contextmanager
    def _end_after_too_many_crashes(self) -> Iterator[None]:
        try:
            yield
        except BarnacleCrashed as crash:
            self._crash = crash  # `run` raises it, without the groups of the nurseries.
            self._scope.cancel("the barnacle crashed too often")

    async def _register_process(self, nursery: trio.Nursery) -> None:
        await trio.lowlevel.checkpoint()
        name = self._config.options.registered_name
        transport = self._config.transport
        if name is None or not supports(transport, "serve_process"):
            return

        from .remote_control import MAX_CONCURRENT_CALLS, handle_control_call

        try:
            await nursery.start(
                partial(transport.serve_process, max_concurrent=MAX_CONCURRENT_CALLS),
                name,
                partial(handle_control_call, self),
                name=self._task_name("process"),
            )
        except (BarnacleError, ValueError) as error:
            raise ConfigurationError(
                f"the barnacle cannot be registered as {shorten(name)}: {error}"
            ) from error

    async def _watch_node(self) -> None:
        await self._phase.wait_closed()
        for scope in self._waiters:
            scope.cancel("the node has left the cluster")

        await self._is_supervised.wait()
        if not self._is_leaving:  # Otherwise, `drain` ends the barnacle.
            self._close()
            self._scope.cancel("the node has left the cluster")

    async def _warn_if_alone(self) -> None:
        # Check twice, because a strategy such as gossip may return its first result late.
        for _ in range(2):
            await trio.sleep(ALONE_WARNING_DELAY)
            if self._state != "running" or self._reporter.warn_if_alone():
                return

    def _task_name(self, role: str) -> str:
        return f"barnacle[{self.name}] {role}"

    # -- Control and status ------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """The barnacle's name, used in its events and log lines."""
        return self._config.options.name

    @property
    def nodes(self) -> AsyncValue[frozenset[NodeName]]:
        """The connected nodes of this barnacle, as a value that can be waited for.

        It contains the nodes that the strategy has listed and that have not been pruned since,
        whether they are hidden or visible and whichever side dialled. It never contains the local
        node, and it stops changing when the barnacle ends.

        If discovery fails from the start, visible peers with the local base name count as listed
        until it works, unless several barnacles share the node. Other connected peers can be
        missing, so to divide work among nodes, use `Node.workers` or `Node.nodes`.
        """
        return self._poller.connections.nodes.view

    def __repr__(self) -> str:
        return f"<Barnacle {self.name} {self._state}, {len(self.nodes.value)} nodes>"

    async def refresh(self) -> RefreshResult:
        """Run a discovery round now, wait for its dials, and return the result.

        The round starts after this call, and concurrent callers share one round. The call also
        waits for dials that were already in flight. Peers are dialled even if they are in backoff
        or quarantine. A paused barnacle is resumed. If this call is cancelled, the round continues.

        Raises:
          DiscoveryError: discovery failed, or the transport could not list its nodes. A partial
            result is not a failure.
          BarnaclePaused: `pause` was called before the round finished.
          trio.ClosedResourceError: the barnacle has ended.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        self._check_open(allow_draining=not is_serving_peer.get())
        if self._state == "paused":
            self._resume()

        request = self._poller.request_round()  # During a drain, the request never finishes.
        async with self._abort_on_close():
            await request.done.wait()
        return request.result()

    async def pause(self, *, resume_after: float | None = None, by: str | None = None) -> None:
        """Stop discovering, dialling and pruning until `resume` or `refresh` is called.

        Existing connections are kept. The current round and all dials are cancelled, and this call
        waits until they have ended. If this call is cancelled during that wait, the barnacle is
        still paused. If the barnacle is already paused, only ``resume_after`` and ``by`` are
        updated. This does nothing during a drain.

        Args:
          resume_after: resume automatically after this many seconds.
          by: who requested the pause. It is shown in the status and the log.

        Raises:
          ConfigurationError: ``resume_after`` is not a number of seconds.
          trio.ClosedResourceError: the barnacle has ended.
        """
        if resume_after is not None:
            check_seconds("resume_after", resume_after, finite=True)
        await trio.lowlevel.checkpoint()
        self._check_open()
        if self._state == "draining":
            return

        now = self._journal.now()
        self._paused_by = by
        self._resume_at = None
        if resume_after is not None:
            self._resume_at = Timestamp(now.clock + resume_after, now.wall + resume_after)
        self._state_changed.set()

        if self._state == "running":
            self._set_state("paused")
            self._listeners.emit(Paused)
            self._poller.fail_requests(BarnaclePaused(f"{self.name} was paused"))
            self._poll_scope.cancel("the barnacle is paused")

        async with self._abort_on_close():
            await self._poller_stopped.wait()

    async def resume(self) -> None:
        """Continue after `pause` and run discovery immediately. Do nothing if not paused.

        Raises:
          trio.ClosedResourceError: the barnacle has ended.
        """
        await trio.lowlevel.checkpoint()
        self._check_open()
        if self._state == "paused":
            self._resume()

    async def shutdown(self) -> None:
        """End the barnacle and wait until its tasks have finished.

        This closes no connection. But with `gossip` or `postgres`, the node stops announcing
        itself, so its peers may prune it. It is safe to call this more than once. If this call is
        cancelled, the barnacle still ends.
        """
        self._thread.check()
        self._close()
        self._scope.cancel("Barnacle.shutdown() was called")
        await self._ended.wait()

    async def drain(self, grace: float = 10.0) -> None:
        """Leave the cluster gracefully, for example on SIGTERM, and end the barnacle.

        1. The barnacle stops dialling.
        2. The strategy notifies other nodes that this node is leaving.
        3. The transport refuses new connections and dials (for every barnacle that uses it), waits
           for the calls being served, notifies its peers, and disconnects them.

        A node that takes part in locks, global names or singletons accepts connections until those
        calls, its lock blocks and its singleton jobs have ended. `gossip` and `postgres` postpone
        step 2 until then.

        Calls to other nodes that are in flight fail in step 3, so first cancel the tasks that make
        them. Cancel all other tasks as soon as this has returned. Do not await this while handling
        a call from a peer: it would wait for that call too.

        Step 3 needs a transport that has a ``drain`` method, as a `Node` does. With a
        `custom_transport` that has no node, a drain closes no connection and sends no `NodeDown`,
        so close your connections afterwards.

        This usually ends within ``grace`` plus 1 second. If the strategy and its methods can be
        cancelled, it always ends within ``grace`` plus 9: steps 1 and 2 each have a timeout of 2
        seconds, and step 3 of ``grace`` plus 5. Otherwise it waits for them without a limit, so an
        async strategy should call `trio.to_thread.run_sync` with ``abandon_on_cancel=True``.

        Later callers wait for the same drain. If the first caller is cancelled, the barnacle ends
        immediately, and the next call repeats steps 2 and 3.

        Args:
          grace: how many seconds to wait for the calls that the transport is serving.

        Raises:
          ConfigurationError: ``grace`` is not a number of seconds, or is infinite for a `Node`.
          trio.ClosedResourceError: the barnacle has already ended without a drain.
        """
        self._thread.check()
        check_seconds("grace", grace, allow_zero=True, finite=self._has_node)
        with self._phase.as_drain_caller():
            async with self._drain_lock:
                if not self._is_leaving:
                    self._check_open()
                    self._start_drain()
                if not self._has_left:
                    await self._leave(grace)
            await self._ended.wait()

    async def wait_for_nodes(self, n: int, held_for: float = 0) -> frozenset[NodeName]:
        """Wait until at least ``n`` other nodes are connected, and return the connected nodes.

        Args:
          n: the minimum size of `nodes`, which does not contain this node.
          held_for: for how many seconds at least ``n`` nodes must have been connected continuously.

        Raises:
          ConfigurationError: an argument is not a number.
          trio.ClosedResourceError: the barnacle has ended, or its node has left the cluster.
        """
        if not (is_number(n) and is_number(held_for)):
            raise ConfigurationError(
                f"n and held_for must be numbers, got {safe_repr(n)} and {safe_repr(held_for)}"
            )

        await trio.lowlevel.checkpoint_if_cancelled()
        self._check_open()
        if n > 0 and self._phase.is_closed:
            raise self._closed_error()

        async with self._abort_on_close():
            while True:
                await self.nodes.wait_value(lambda nodes: len(nodes) >= n, held_for=held_for)
                nodes = self.nodes.value
                if len(nodes) >= n:  # A node may have been lost before this task was scheduled.
                    return nodes

    def status(self) -> Status:
        """Return a snapshot of the barnacle's state."""
        self._thread.check()
        stats = self._reporter.stats
        return Status(
            state=self._state,
            nodes=self.nodes.value,
            peers=ReadOnlyDict(self._peers()),
            last_refresh=stats.last_refresh,
            last_error=stats.last_error,
            refreshes=stats.refreshes,
            restarts=stats.restarts,
            missed=self._listeners.missed,
        )

    def open_listener(
        self, max_buffer_size: float = 64
    ) -> DualBlock[trio.MemoryReceiveChannel[Event]]:
        """Open a channel of events, which is closed when the block exits, also by cancellation.

        Enter the result with ``with`` or ``async with``. Entering opens the channel without
        waiting, and raises the exceptions below. Only the exit of ``async with`` is a checkpoint,
        and only if the block has not raised an exception.

        The channel starts with a `NodeUp` for each connected node and ends after `ShutDown`. Events
        that do not fit are dropped. A `Missed` event with their count precedes the next event that
        fits.

        Args:
          max_buffer_size: how many events may be queued, in addition to the initial `NodeUp`
            events. ``math.inf`` means no limit.

        Raises:
          ConfigurationError: ``max_buffer_size`` is less than 1.
          trio.ClosedResourceError: the barnacle has ended.
        """
        return DualBlock(self._open_listener(max_buffer_size), trio.lowlevel.checkpoint)

    @contextmanager
    def _open_listener(self, max_buffer_size: float) -> Iterator[trio.MemoryReceiveChannel[Event]]:
        if max_buffer_size != math.inf:
            check_count("max_buffer_size", max_buffer_size)
        self._check_open()

        now = trio.current_time()
        initial_events = [
            NodeUp(barnacle=self.name, at=now, node=node) for node in sorted(self.nodes.value)
        ]
        with self._listeners.open(max_buffer_size, initial_events) as receive:
            yield receive

    # -- Internal: for the supervisor, and the overview of the node --------------------------------

    def _stop_with_node(self) -> None:
        self._is_supervised.set()

    def _was_stopped(self) -> bool:
        return self._state == "closed"

    def _counts(self) -> BarnacleCounts:
        stats = self._reporter.stats
        return BarnacleCounts(stats.rounds.copy(), stats.restarts, self._listeners.missed)

    def _info(self, now: float) -> BarnacleInfo:
        """Describe this barnacle for `Node.status`. ``now`` is the time on Trio's clock."""
        stats = self._reporter.stats
        next_round = self._poller.pacing.next_round() if self._state == "running" else None
        return BarnacleInfo(
            name=self.name,
            state=self._state,
            since=utc(self._state_since.wall),
            by=self._paused_by,
            until=None if self._resume_at is None else utc(self._resume_at.wall),
            refreshes=stats.refreshes,
            restarts=stats.restarts,
            last_restart=None if stats.last_restart is None else utc(stats.last_restart.wall),
            missed=self._listeners.missed,
            rounds=Rounds(*(stats.rounds[kind] for kind in ANSWER_KINDS)),
            discovery=self._reporter.discovery_status(now, next_round),
        )

    def _peers(self, of: Collection[NodeName] | None = None) -> dict[str, PeerStatus]:
        """Return the status of each peer, or only of the peers in ``of``."""
        return self._reporter.peers(of)

    # -- Changes of state --------------------------------------------------------------------------

    def _check_open(self, *, allow_draining: bool = True) -> None:
        self._thread.check()
        if self._state == "closed" or (self._state == "draining" and not allow_draining):
            raise trio.ClosedResourceError(f"the barnacle {self.name!r} is {self._state}")

    @asynccontextmanager
    async def _abort_on_close(self) -> AsyncIterator[None]:
        """Cancel the block and raise `trio.ClosedResourceError` if the barnacle or node ends."""
        self._check_open()
        with trio.CancelScope() as scope:  # noqa: ASYNC100 - the block has the checkpoints
            self._waiters[scope] = is_serving_peer.get()
            try:
                yield
            finally:
                del self._waiters[scope]
        if scope.cancelled_caught:
            if self._has_left:  # The delay in `_close` can end before the drain has returned.
                await self._phase.wait_for_drain_callers()
                await let_cancellations_spread()
            raise self._closed_error()

    def _closed_error(self) -> trio.ClosedResourceError:
        if self._state in ("running", "paused"):
            return trio.ClosedResourceError(f"the node {self._config.local} has left the cluster")
        return trio.ClosedResourceError(f"the barnacle {self.name!r} has ended")

    def _set_state(self, state: BarnacleState) -> None:
        if state != "paused":
            self._paused_by = None
            self._resume_at = None

        event = "resumed" if state == "running" else state
        text: str = state
        if self._resume_at is not None:
            text += f" until {utc(self._resume_at.wall):%H:%M:%S} UTC"
        if self._paused_by is not None:
            text += f", by {shorten(self._paused_by, 100)}"
        self._journal.record(event, logging.INFO, text, barnacle=self.name)

        self._state_since = self._journal.now()
        self._state = state
        self._reporter.record_state(state)
        self._poller.record_pause(is_paused=state == "paused")
        self._state_changed.set()
        if state != "draining":
            self._join_scope.cancel(f"the barnacle is {state}")

    def _resume(self) -> None:
        self._set_state("running")
        self._listeners.emit(Resumed)

    def _close(self) -> None:
        """Mark the barnacle as ended. This is synchronous because cancelled tasks also call it."""
        if self._state == "closed":
            return
        self._set_state("closed")

        # After a drain, give the waiting callers a moment to be cancelled by their own program.
        deadline = trio.current_time()
        if self._is_leaving:
            deadline += DRAIN_CANCEL_DELAY
        for scope in self._waiters:
            scope.deadline = deadline

        self._listeners.close()

    def _start_drain(self) -> None:
        self._is_leaving = True
        self._reporter.record_drain()
        self._set_state("draining")
        self._listeners.emit(Draining)
        self._poll_scope.cancel("the barnacle is draining")

        # The transport's drain waits for the calls that it is serving. If such a call kept waiting
        # for the barnacle, each would wait for the other.
        for scope, serves_peer in self._waiters.items():
            if serves_peer:
                scope.cancel("the barnacle is draining")

    async def _leave(self, grace: float) -> None:
        # This runs in the caller's task, where the strategy must not wait for the join either.
        token = TRANSPORT.set(self._config.transport)
        try:
            await trio.lowlevel.checkpoint()
            with trio.move_on_after(LEAVE_TIMEOUT):
                await self._poller_stopped.wait()
            await self._departure.run(grace)
            self._has_left = True
        finally:
            self._close()
            self._scope.cancel("Barnacle.drain() is done")
            TRANSPORT.reset(token)
