"""Explains, from the ``pg`` groups of the cluster, why a call has found no worker."""

import logging
from collections.abc import Callable
from typing import Any

from barnacle_trio._base.errors import ProcessDown
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._calls.jobs.job import JobTimeoutError, Overloaded
from barnacle_trio._calls.jobs.protocol import SCOPE, cordoned_group, plain_group
from barnacle_trio._calls.streams.protocol import (
    cordoned_stream_group,
    draining_group,
    stream_group,
)
from barnacle_trio._calls.unserved import describe_cordoned, describe_unserved
from barnacle_trio.etf import Atom, Pid
from .function import CallOptions, Definition
from .protocol import NAME_PREFIX
from .versions import Versions

logger = logging.getLogger("barnacle_trio.messages")

NOPROC = Atom("noproc")


class NotServedError(ProcessDown):
    """The node in ``options(node=...)`` does not serve the function, or was lost.

    The call has not run.
    """

    def __str__(self) -> str:
        return str(self.process)


def group_of(definition: Definition) -> Any:
    """Return the name of the process group (Erlang's ``pg``) that a function's workers join."""
    name = definition.wire_name
    return stream_group(name) if definition.signature.is_stream else plain_group(name)


def cordoned_group_of(definition: Definition) -> Any:
    """Return the group that replaces `group_of` while a worker's node is cordoned."""
    name = definition.wire_name
    return cordoned_stream_group(name) if definition.signature.is_stream else cordoned_group(name)


class Directory:
    """Knows which remote functions this node and its peers serve."""

    def __init__(self, groups: Groups, is_connected: Callable[[str | None], bool]) -> None:
        self._is_connected = is_connected
        self._groups = groups
        self.versions = Versions(groups)
        self._log = RateLimitedLogger(logger)

    def servers(self, group: Any, node: str | None) -> list[Pid]:
        """Return the members of a process group: only those on ``node``, unless that is None."""
        members = self._groups.scope(SCOPE).counts(group)
        return [pid for pid in members if node is None or pid.node.name == node]

    def report_missing(self, definition: Definition, node: str | None) -> NotServedError | None:
        """Handle calls that have waited for some seconds because no worker serves their function.

        If the calls are restricted to ``node``, return the error with which they fail. Otherwise,
        log a warning and return None, so that they keep waiting.
        """
        problem = self.describe_missing(definition, node)
        if node is not None:
            return NotServedError(NOPROC, f"cannot call {definition.label}(): {problem}")

        self._log.warning("calls of %s() are waiting: %s", definition.label, problem)
        return None

    def timeout_error(self, definition: Definition, options: CallOptions) -> JobTimeoutError:
        """Return the error for a call that has exceeded its timeout."""
        text = f"{definition.label}() did not finish within {options.timeout:g} s"
        return JobTimeoutError(text + self._explain_wait(definition, options.node))

    def overloaded_error(self, definition: Definition, options: CallOptions) -> Overloaded:
        """Return the error for a call that no worker has taken within its ``start_timeout``."""
        text = f"no worker has started {definition.label}() within {options.start_timeout:g} s"
        return Overloaded(text + self._explain_wait(definition, options.node))

    def _explain_wait(self, definition: Definition, node: str | None) -> str:
        if self._has_worker(definition, node):
            return self.versions.describe_difference(definition, node)
        return f": {self.describe_missing(definition, node)}"

    def _has_worker(self, definition: Definition, node: str | None) -> bool:
        """Return whether some worker takes a call. A cordoned one does if the call names it."""
        if node is not None and self.servers(cordoned_group_of(definition), node):
            return True
        return bool(self.servers(group_of(definition), node))

    def describe_missing(self, definition: Definition, node: str | None) -> str:
        if not self._is_connected(node):
            return f"{node} is not connected"
        if self._has_worker(definition, node):
            return f"{node or 'every node that serves it'} is draining or overloaded"
        if self.servers(cordoned_group_of(definition), node):
            return describe_cordoned("it")
        if node is not None and self._groups.scope(SCOPE).is_waiting_for(node):
            return f"{node} has not reported yet what it serves; it may be busy or frozen"

        if self._has_only_draining_servers(definition.wire_name, node):
            problem = f"{node or 'every connected node that serves it'} is draining"
        else:
            problem = describe_unserved("it", self._served_names(node), node)
        return problem + self.versions.describe_difference(definition, node)

    def _has_only_draining_servers(self, name: str, node: str | None) -> bool:
        """Return whether ``name`` is a stream that only draining workers serve."""
        # During a deployment, one version of a function may yield while another returns.
        if self.servers(stream_group(name), node) or self.servers(plain_group(name), node):
            return False
        return bool(self.servers(draining_group(name), node))

    def _served_names(self, node: str | None) -> list[str]:
        names = []
        for group in self._groups.scope(SCOPE).names():
            match group:
                case Atom(name):
                    kind = ""
                case (Atom("stream"), Atom(name)):
                    kind = " as a stream"
                case _:
                    continue
            if name.startswith(NAME_PREFIX) and self.servers(group, node):
                names.append(shorten(name.removeprefix(NAME_PREFIX)) + kind)
        return names
