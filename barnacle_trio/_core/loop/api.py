"""The public functions that run a barnacle. They validate their options when called."""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, TypedDict, Unpack

import trio

from barnacle_trio._base.background import open_background, require_trio
from barnacle_trio._base.errors import BarnacleCrashed, ConfigurationError
from barnacle_trio._base.events import RefreshResult
from barnacle_trio._core.strategy import (
    SERVE_MODE,
    AnyStrategy,
    ServedStrategy,
    ServeMode,
    check_strategy,
)
from barnacle_trio._core.supervision.restarts import RestartPolicy
from barnacle_trio._core.supervision.supervisor import (
    ChildFunction,
    ChildSpec,
    HoldsResources,
    Restart,
)
from barnacle_trio._core.transport import Transport, for_trio, supports, unwrap_transport
from .barnacle import Barnacle
from .listeners import clone_listener
from .options import DEFAULTS, BarnacleConfig, ListenerOption, Options, check_transport
from .poller import Poller
from .pruning import Prune
from .strategy_service import supervise_service


class OnceOptions(TypedDict, total=False):
    """The options of a single discovery round; see `open_barnacle`."""

    max_prune: float
    discovery_timeout: float
    dial_timeout: float
    max_dials: int


class _PlainOptions(OnceOptions, total=False):
    """The options that `Options` takes as the user has given them."""

    registered_name: str | None
    poll_interval: float
    listener: ListenerOption
    prune_after: float
    restart_policy: RestartPolicy


class BarnacleOptions(_PlainOptions, total=False):
    """All options of a barnacle except its name; see `open_barnacle`."""

    prune: Prune | Literal["auto"]


def open_barnacle(
    strategy: AnyStrategy,
    transport: Transport,
    *,
    name: str = DEFAULTS.name,
    registered_name: str | None = None,
    poll_interval: float = DEFAULTS.poll_interval,
    listener: ListenerOption = None,
    prune: Prune | Literal["auto"] = "auto",
    prune_after: float = DEFAULTS.prune_after,
    max_prune: float = DEFAULTS.max_prune,
    discovery_timeout: float = DEFAULTS.discovery_timeout,
    dial_timeout: float = DEFAULTS.dial_timeout,
    max_dials: int = DEFAULTS.max_dials,
    restart_policy: RestartPolicy = DEFAULTS.restart_policy,
) -> AbstractAsyncContextManager[Barnacle]:
    """Keep nodes connected while the block runs.

    ``async with open_barnacle(local_epmd(), node) as barnacle: ...``

    Entering the block does not wait for discovery; call `Barnacle.wait_for_nodes` for that. An
    exception from the block is raised unchanged, not inside an exception group. Failures of the
    strategy, the transport or a peer never end the block, unless ``restart_policy`` sets a limit.
    Exiting the block, also by cancellation, ends the barnacle. The connections belong to the
    transport, so this closes none of them; see `Barnacle.shutdown`.

    Args:
      strategy: discovers nodes: ``async (local name) -> names``.
      transport: connects nodes, for example a `Node`.
      name: the name used in events, logs and task names.
      registered_name: also register a process with this name on the node. The process handles
        ``GenServer.call``.
      poll_interval: seconds from the start of one discovery round to the start of the next. Each
        interval varies at random by up to 10 %, so that nodes do not poll at the same moment.
      listener: the send end of a buffered memory channel, or several of them. Each one is cloned,
        and only the clone is closed: close your end inside the block, or the receiving loop never
        ends. Events that do not fit into the buffer are dropped and counted. A shutdown never waits
        for a reader, so a channel that is full then ends without `Missed` and `ShutDown`.
        `Barnacle.open_listener` always delivers both.
      prune: which nodes to disconnect when discovery does not list them. ``"discovered"`` means
        nodes that were once listed, ``"all"`` means every visible node, and ``"never"`` means none.
        ``"auto"`` means ``"discovered"``, or ``"never"`` for a node with ``member=True``, which
        cannot disconnect a single node.
      prune_after: a node is disconnected once discovery has omitted it for this many seconds, and
        from at least two complete results. A lost node that is no longer listed is still dialled
        for this many seconds, counted from when discovery first omitted it. All pruning can be
        postponed for 30 times ``prune_after`` if discovery omits a running node and then lists it
        again, or if a single change in DNS replaces a connected node with another node. Meanwhile,
        the removed nodes stay connected, and remain in `Barnacle.nodes`.
      max_prune: the fraction (0 to 1) of the nodes that may be pruned within ``prune_after``. The
        resulting number of nodes is rounded down, but is at least one. With 0, no node is pruned.
      discovery_timeout: the timeout in seconds for each call of the strategy.
      dial_timeout: the timeout in seconds for each call of the transport.
      max_dials: how many nodes are dialled concurrently. If more dials are due, a dial that has had
        no response for a second is cancelled in favour of a node that has not been dialled yet, and
        is repeated later. For a node that was just lost, a dial is cancelled immediately. Once the
        barnacle has seen that a dial's node is connected, that dial keeps its slot.
      restart_policy: how many crashes of the poller (bugs in a strategy) are tolerated.

    Raises:
      ConfigurationError: an option, the strategy or the transport is invalid. The call itself
        raises this, except that a taken ``registered_name`` is reported on entering the block.
      BarnacleCrashed: raised on exiting, if there were more crashes than ``restart_policy`` allows.
        The block was cancelled. The cause is the last crash, or a group of that crash and the
        block's own error.
    """
    config = _validate(
        strategy,
        transport,
        name=name,
        registered_name=registered_name,
        poll_interval=poll_interval,
        listener=listener,
        prune=prune,
        prune_after=prune_after,
        max_prune=max_prune,
        discovery_timeout=discovery_timeout,
        dial_timeout=dial_timeout,
        max_dials=max_dials,
        restart_policy=restart_policy,
    )
    return _open(config)


def _validate(
    strategy: AnyStrategy,
    transport: Transport,
    *,
    name: str,
    prune: Prune | Literal["auto"] = "auto",
    **options: Unpack[_PlainOptions],
) -> BarnacleConfig:
    """Validate the user's arguments, or raise `ConfigurationError`."""
    check_strategy(strategy)
    transport = for_trio(transport)
    local = check_transport(transport, options.get("registered_name"))
    validated = Options(name=name, prune=_resolve_prune(transport, prune), **options)
    return BarnacleConfig(strategy, transport, local, validated)


def _check_option_names(function: str, options: Iterable[str], listed: list[str]) -> None:
    """Raise `TypeError` for an unknown keyword, as Python would without ``**options``."""
    for option in options:
        if option not in listed:
            raise TypeError(
                f"{function}() got an unexpected keyword argument {option!r}: its options are "
                f"{', '.join(sorted(listed))}"
            )


def _resolve_prune(transport: Transport, prune: Prune | Literal["auto"]) -> Prune:
    """Resolve ``"auto"``, and reject pruning on a node that is a member of ``global``."""
    base = unwrap_transport(transport)
    if not (supports(base, "is_member") and base.is_member):
        return DEFAULTS.prune if prune == "auto" else prune
    if prune not in ("auto", "never"):
        raise ConfigurationError(
            f"prune={prune!r} cannot be used with member=True: when a member disconnects one "
            "node, all other nodes disconnect the member. Remove either prune= or member=True"
        )
    return "never"


@asynccontextmanager
async def _open(config: BarnacleConfig) -> AsyncIterator[Barnacle]:
    async with open_background("open_barnacle", BarnacleCrashed, unwrap=True) as nursery:
        barnacle = Barnacle(config)
        started = trio.Event()
        nursery.start_soon(barnacle._run, started.set)
        await started.wait()
        yield barnacle


async def serve_barnacle(
    strategy: AnyStrategy,
    transport: Transport,
    *,
    name: str = DEFAULTS.name,
    task_status: trio.TaskStatus[Barnacle] = trio.TASK_STATUS_IGNORED,
    **options: Unpack[BarnacleOptions],
) -> None:
    """Keep nodes connected until cancelled or shut down, as a task in your own nursery.

    ``await nursery.start(partial(serve_barnacle, strategy, transport))`` returns the `Barnacle`.
    The options are those of `open_barnacle`.

    Raises:
      ConfigurationError: an option, the strategy or the transport is invalid.
      BarnacleCrashed: there were more crashes than ``restart_policy`` allows.
    """
    require_trio()
    _check_option_names("serve_barnacle", options, ["name", *BarnacleOptions.__annotations__])
    barnacle = Barnacle(_validate(strategy, transport, name=name, **options))
    await barnacle._run(lambda: task_status.started(barnacle))


async def run_once(
    strategy: AnyStrategy,
    transport: Transport,
    *,
    prune: Prune | Literal["auto"] = "never",
    **options: Unpack[OnceOptions],
) -> RefreshResult:
    """Discover nodes once, dial them, and wait until the dials have finished.

    There are no earlier discovery results. So ``prune="all"`` immediately disconnects every
    visible node that is not listed (limited by ``max_prune``), and ``"discovered"`` disconnects
    none. If the strategy has a background task, it runs during the call. Cancelling the call also
    cancels its dials.

    Raises:
      ConfigurationError: an option, the strategy or the transport is invalid.
      DiscoveryError: discovery failed. A partial result is not a failure.
      TypeError: an option would have no effect on a single round, such as a ``listener``.
      Exception: the strategy has a bug.
    """
    require_trio()
    # These ask for nothing if they are None, so a dict of options can also serve `open_barnacle`.
    unset = [option for option in ("listener", "registered_name") if options.get(option) is None]
    given = [option for option in options if option not in unset]
    _check_option_names("run_once", given, ["prune", *OnceOptions.__annotations__])
    config = _validate(
        strategy, transport, name="run_once", prune=prune, prune_after=0.0, **options
    )
    poller = Poller(config, once=True)
    with poller.attached():
        async with open_background("run_once", BarnacleCrashed) as nursery:
            if isinstance(strategy, ServedStrategy):
                ready = trio.Event()
                token = SERVE_MODE.set(ServeMode.ONE_ROUND)
                nursery.start_soon(supervise_service, strategy, config, lambda: None, ready)
                SERVE_MODE.reset(token)
                await ready.wait()

            nursery.start_soon(poller.dials.run)
            outcome = await poller.run_round(force=True)
            await outcome.dials_finished.wait()
            return poller.result_of(outcome)


def barnacle_child(
    strategy: AnyStrategy,
    transport: Transport,
    *,
    name: str = DEFAULTS.name,
    on_start: Callable[[Barnacle], object] | None = None,
    restart: Restart = "transient",
    **options: Unpack[BarnacleOptions],
) -> ChildSpec:
    """Describe a barnacle as a child of `supervise`. The options are those of `open_barnacle`.

    Keep the barnacle's default ``restart_policy``, which has no limit. A barnacle that exceeds a
    limit is closed until `supervise` replaces it. In that time, `Barnacle.drain` raises
    `trio.ClosedResourceError` (call `Node.drain` instead), and `Barnacle.shutdown` does not prevent
    the restart.

    Args:
      strategy: how nodes are discovered.
      transport: how nodes are connected.
      name: the name of the barnacle and of the child.
      on_start: called with the `Barnacle` after each start; see `ChildSpec`.
      restart: by default the barnacle is restarted after a crash, but not after
        `Barnacle.shutdown`.
      options: see `open_barnacle`. A ``listener`` stays open across restarts, so the caller may
        close its own end once the child has started. But if this supervisor is itself the child of
        another, keep your end open: each restart of the inner one clones it again.

    Raises:
      ConfigurationError: an option, the strategy or the transport is invalid.
    """
    listed = ["name", "on_start", "restart", *BarnacleOptions.__annotations__]
    _check_option_names("barnacle_child", options, listed)
    config = _validate(strategy, transport, name=name, **options)
    # The original value may be an iterator, which validation has exhausted.
    options["listener"] = config.options.listeners

    run = _ServeBarnacle(partial(serve_barnacle, strategy, transport, name=name, **options))
    return ChildSpec(name, run, restart=restart, on_start=on_start)


@dataclass(frozen=True)
class _ServeBarnacle(HoldsResources):
    """The function of a `barnacle_child`. It keeps the listeners open between restarts."""

    serve: partial[Coroutine[Any, Any, None]]

    async def __call__(  # noqa: ASYNC128 - task_status is passed on
        self, *, task_status: trio.TaskStatus[Barnacle] = trio.TASK_STATUS_IGNORED
    ) -> None:
        await self.serve(task_status=task_status)

    @contextmanager
    def open_for_restarts(self) -> Iterator[ChildFunction]:
        with ExitStack() as stack:
            listeners = self.serve.keywords["listener"]
            clones = [stack.enter_context(clone_listener(listener)) for listener in listeners]
            yield partial(self.serve, listener=clones)
