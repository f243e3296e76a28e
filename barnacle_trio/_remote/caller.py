"""Implements `Node.run`: submits the call of a remote function as a job."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import trio

from barnacle_trio._conversion.api import within_limits
from barnacle_trio._errors import ConfigurationError, RemoteError
from barnacle_trio._jobs.job import Job
from barnacle_trio._jobs.protocol import Level
from barnacle_trio._jobs.slots import submission_level
from barnacle_trio._jobs.submitter import Submitter
from barnacle_trio._names import NodeName
from .directory import Directory
from .function import CallOptions, Definition, RemoteFunction, definition_of, options_of
from .host import Host
from .legacy_streams import LegacyStreamServers
from .protocol import STREAM_JOB_PREFIX
from .tracing import end_span, record_worker, start_client_span


class CallRoute:
    """The submitters for the calls to one node, or to any node. ``with route:`` marks a use."""

    def __init__(self, caller: Caller, node: NodeName | None) -> None:
        self._caller = caller
        self._node = node
        self._submitters: dict[tuple[str, bool, Level], Submitter] = {}
        self.users = 0

    def __enter__(self) -> CallRoute:
        self.users += 1
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.users -= 1
        if self._node is not None:
            self._caller.release_route(self._node)

    def submitter(self, definition: Definition) -> Submitter:
        """Return the submitter through which the current task calls a function."""
        host = self._caller.host
        host.check_open()

        key = (definition.wire_name, definition.signature.is_stream, submission_level())
        if key not in self._submitters:
            self._submitters[key] = self._create_submitter(definition, key[-1])
        return self._submitters[key]

    def _create_submitter(self, definition: Definition, level: Level) -> Submitter:
        host = self._caller.host
        name = definition.wire_name
        plain_workers = None
        if definition.signature.is_stream:
            name = STREAM_JOB_PREFIX + definition.name
            plain_workers = LegacyStreamServers(host, definition, self._node)

        report = partial(self._caller.directory.report_missing, definition, self._node)
        return host.create_submitter(
            name, level, node=self._node, on_no_worker=report, plain_workers=plain_workers
        )

    def close(self) -> None:
        for submitter in self._submitters.values():
            submitter.close()


class Caller:
    """Calls remote functions on behalf of one node."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.directory = Directory(host.groups, self.is_connected)
        self._routes: dict[NodeName | None, CallRoute] = {}

    def route(self, node: NodeName | None) -> CallRoute:
        """Return the route to a node, or to any node if ``node`` is None."""
        if node not in self._routes:
            self._routes[node] = CallRoute(self, node)
        return self._routes[node]

    def release_route(self, node: NodeName) -> None:
        """Close the route to a node if it is unused and the node is gone, perhaps for good."""
        route = self._routes.get(node)
        if route is not None and not route.users and not self.is_connected(node):
            self._routes.pop(node).close()

    def is_connected(self, node: str | None) -> bool:
        """Return whether a call with the option ``node`` needs no new connection."""
        return node is None or node in self.host.peers or node == self.host.name

    def dump_request(
        self, definition: Definition, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Return the term for a call. Raises `TypeError`, `ConversionError` or `EncodeError`."""
        limits = self.host.processes.signals.limits
        return within_limits(limits, definition.signature.dump_request, args, kwargs)

    async def run(
        self, function: RemoteFunction[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Call a function, and return its result; see `Node.run`."""
        definition = call_definition(function, "run")
        options = options_of(function)
        request = self.dump_request(definition, args, kwargs)

        span = start_client_span(definition.name, request)
        try:
            if options.timeout == math.inf:
                job = await self.submit(definition, options, request)
            else:
                job = await self._submit_with_timeout(definition, options, request)
            record_worker(span, job.node)
            result = load_result(definition, job)
        except BaseException as error:
            end_span(span, error)
            raise

        end_span(span)
        return result

    async def submit(self, definition: Definition, options: CallOptions, request: Any) -> Job:
        """Run the job for a call, without converting anything."""
        if options.node is not None and not self.is_connected(options.node):
            await self.host.connect_peer(options.node)

        with self.route(options.node) as route:
            return await route.submitter(definition).run(request, options.policy)

    async def _submit_with_timeout(
        self, definition: Definition, options: CallOptions, request: Any
    ) -> Job:
        with trio.move_on_after(options.timeout):
            return await self.submit(definition, options, request)
        raise self.directory.timeout_error(definition, options)


def call_definition(function: object, method: str) -> Definition:
    """Return the definition of a function that was passed to ``method``, and does not yield."""
    definition = definition_of(function, method)
    if definition.signature.is_stream:
        name = definition.label
        raise ConfigurationError(
            f"{method}() expects a function that returns, but {name}() yields: "
            f"use `async with node.stream({name}, ...) as items`"
        )
    return definition


def load_result(definition: Definition, job: Job) -> Any:
    """Return the result of a finished call, or raise its exception."""
    try:
        term = job.result
    except RemoteError as error:
        raised = definition.exceptions.rebuild(error.with_traceback(None))
    else:
        return definition.signature.load_result(term)

    try:
        raise raised
    finally:
        del raised  # Its traceback refers to this frame.
