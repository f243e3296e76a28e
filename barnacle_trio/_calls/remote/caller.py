"""What the calls of a node share: their submitters, and the connections that they need."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from barnacle_trio._base.errors import ConnectError
from barnacle_trio._base.names import NodeName
from barnacle_trio._calls.jobs.job import with_cause
from barnacle_trio._calls.jobs.pending import PendingJob
from barnacle_trio._calls.jobs.protocol import Level
from barnacle_trio._calls.jobs.slots import submission_level
from barnacle_trio._calls.jobs.submitter import Submitter
from .directory import Directory, group_of
from .function import CallOptions, Definition, definition_of, options_of
from .host import Host
from .protocol import STREAM_JOB_PREFIX
from .statistics import FunctionStatistics
from .versions import CallerDeclaration

if TYPE_CHECKING:
    from barnacle_trio._calls.shards.declaration import Shards
    from barnacle_trio._calls.shards.routes import Routes

# The range of the delays, in seconds, between attempts to reach the node of waiting calls again.
MIN_REDIAL_DELAY = 0.05
MAX_REDIAL_DELAY = 0.5


class CallRoute:
    """Holds the submitters for all calls that have the same ``node`` option, which may be None."""

    def __init__(self, caller: Caller, node: NodeName | None) -> None:
        self._caller = caller
        self._node = node
        self._submitters: dict[tuple[str, bool, bytes, Level], Submitter] = {}
        self._is_redialling = False
        self.users = 0

    def acquire(self) -> None:
        """Keep the route open until `release` is called."""
        self.users += 1

    def release(self) -> None:
        self.users -= 1
        if self._node is not None:
            self._caller.release_route(self._node)

    def __enter__(self) -> CallRoute:
        self.acquire()
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.release()

    def submitter(self, definition: Definition) -> Submitter:
        """Return the submitter for a function's calls from the current task. Create it if needed.

        There is one for each version of the function and each nesting level.
        """
        host = self._caller.host
        host.check_open()

        # One program can have several versions of a function, as a notebook does.
        version = definition.declaration.encoded
        key = (definition.name, definition.signature.is_stream, version, submission_level())
        if key not in self._submitters:
            self._submitters[key] = self._create_submitter(definition, key[-1])
        return self._submitters[key]

    def _create_submitter(self, definition: Definition, level: Level) -> Submitter:
        host = self._caller.host
        report = partial(self._caller.directory.report_missing, definition, self._node)
        statistics = self._caller.statistics
        create_submitter = host.create_submitter
        # A call by key has a node only if it came through ``erpc``. That node's worker forwards it.
        if definition.shards is not None and self._node is None:
            from barnacle_trio._calls.shards.submitter import KeyedSubmitter

            create_submitter = partial(
                create_submitter,
                submitter_class=KeyedSubmitter,
                routes=self._caller.key_routes(definition.shards),
                label=definition.label,
                is_stream=definition.signature.is_stream,
            )

        submitter = create_submitter(
            _job_name(definition),
            level,
            node=self._node,
            on_no_worker=report,
            declaration=CallerDeclaration(definition, self._caller.directory.versions),
            on_wait=statistics.counters[definition.name].record_wait,
        )
        statistics.submitters[submitter] = definition.name
        return submitter

    def start_redialling(self, node: NodeName) -> None:
        """Start a task that reconnects to ``node`` while calls are waiting for that node."""
        host = self._caller.host
        if not self._is_redialling and not host.processes.phase.is_closed:
            self._is_redialling = True
            host.nursery.start_soon(self._redial, node, name=f"redial {node}")

    async def _redial(self, node: NodeName) -> None:
        delay = MIN_REDIAL_DELAY
        with suppress(trio.ClosedResourceError):
            while self.users and not self._caller.is_connected(node):
                await trio.sleep(delay)
                delay = min(2 * delay, MAX_REDIAL_DELAY)
                if any(submitter.waiting for submitter in self._submitters.values()):
                    await self._dial(node)
        self._is_redialling = False

    async def _dial(self, node: NodeName) -> None:
        try:
            await self._caller.host.connect_peer(node)
        except ConnectError:
            return
        except Exception as error:  # From ``allow=``, for example. It must not crash the node.
            self._caller.host.check_open()
            for submitter in self._submitters.values():
                submitter.shed_waiting(error)

    def close(self) -> None:
        for submitter in self._submitters.values():
            submitter.close()
            del self._caller.statistics.submitters[submitter]


class Caller:
    """Calls remote functions on behalf of one node."""

    def __init__(self, host: Host, statistics: FunctionStatistics) -> None:
        self.host = host
        self.limits = host.processes.signals.limits
        self.statistics = statistics
        # Blocking clients end calls in their own threads. The lock is reentrant, because a
        # finalizer can end a call too.
        self.outcomes_lock = threading.RLock()
        self.directory = Directory(host.groups, self.is_connected)
        self._routes: dict[NodeName | None, CallRoute] = {}
        self._key_routes: dict[Shards[Any], Routes] = {}

    def key_routes(self, shards: Shards[Any]) -> Routes:
        """Return the `Routes` that the functions with these shards share. Create it if needed."""
        from barnacle_trio._calls.shards.routes import Routes

        if shards not in self._key_routes:
            self._key_routes[shards] = Routes(shards, self.host.shards.view(shards))
        return self._key_routes[shards]

    def add_cause(
        self, error: Exception, definition: Definition, job: PendingJob, since: float
    ) -> Exception:
        """Return a timeout that began at ``since``. It now says why a call by key has waited."""
        if definition.shards is None or job.address is None:
            return error
        if not self.directory.servers(group_of(definition), None):  # The error already says that.
            return error
        routes = self.key_routes(definition.shards)
        cause = self.cause_finder(definition)(job)
        return with_cause(error, cause or routes.explain_wait(job, since, trio.current_time()))

    def cause_finder(self, definition: Definition) -> Callable[[PendingJob], str | None]:
        """Return a function that says why the key of a call has no owner."""
        servers = {pid.node.name for pid in self.directory.servers(group_of(definition), None)}
        if definition.shards is None or not servers:  # Without any, the directory explains.
            return lambda _job: None
        routes = self.key_routes(definition.shards)
        return lambda job: routes.explain(job.address.shard, servers, trio.current_time())

    def route(self, node: NodeName | None) -> CallRoute:
        """Return the `CallRoute` for calls with this ``node`` option. Create it if needed."""
        if node not in self._routes:
            self._routes[node] = CallRoute(self, node)
        return self._routes[node]

    def release_route(self, node: NodeName) -> None:
        """Close the route to ``node`` if the node is disconnected and no call uses the route.

        If calls still use it, start reconnecting instead. If the node is connected, do nothing.
        """
        route = self._routes.get(node)
        if route is None or self.is_connected(node):
            return

        if route.users:
            route.start_redialling(node)
        else:
            self._routes.pop(node).close()

    def is_connected(self, node: str | None) -> bool:
        """Return whether ``node`` is a connected peer, this node, or None (meaning any node)."""
        return node is None or node in self.host.peers or node == self.host.name

    def has_worker(self, function: Any) -> bool:
        """Return whether a call of ``function`` can proceed without discovering more nodes.

        That is so if the call has a ``node`` option, if a connected node serves the function, or if
        a worker is still running an earlier call of it.
        """
        if options_of(function).node is not None:
            return True

        definition = definition_of(function, "run")
        # A stream server that drains has left its group, but finishes its streams.
        is_running = self.host.processes.jobs[_job_name(definition), "submitted"] > 0
        return is_running or bool(self.directory.servers(group_of(definition), None))

    async def connect(self, definition: Definition, options: CallOptions) -> None:
        """Connect to ``options.node``. Raise the call's timeout error if that takes too long."""
        with trio.move_on_after(min(options.timeout, options.start_timeout)):
            await self.host.connect_peer(options.node or self.host.name)
            return

        if options.start_timeout < options.timeout:
            raise self.directory.overloaded_error(definition, options)
        raise self.directory.timeout_error(definition, options)


def _job_name(definition: Definition) -> str:
    is_stream = definition.signature.is_stream
    return STREAM_JOB_PREFIX + definition.name if is_stream else definition.wire_name
