"""Keeps track of the versions of each function that the connected workers have declared."""

from collections.abc import Callable
from typing import Any

from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._calls.jobs.protocol import SCOPE, queue_group
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio.etf import Pid
from .binding import fit_test
from .declaration import Declaration, read_declaration
from .function import Definition
from .protocol import NAME_PREFIX, STREAM_JOB_PREFIX

MAX_LISTED_VERSIONS = 3


class Versions:
    """The declaration (module and signature) that each worker has sent for each function."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._declared: dict[str, dict[Pid, Declaration]] = {}

    def record(self, definition: Definition, worker: Pid, declaration: Declaration) -> None:
        """Store a worker's declaration, and forget departed workers if there are many."""
        declared = self._declared.get(definition.name, {})
        if len(declared) >= self._groups.scope(SCOPE).node_count:
            declared = self._of_connected_workers(definition)
        declared[worker] = declaration
        self._declared[definition.name] = declared

    def describe_difference(self, definition: Definition, node: str | None) -> str:
        """Return a suffix for an error message, which lists the workers with another declaration.

        Only ``node`` is considered, unless it is None. The suffix is empty if no worker differs.
        """
        return _describe_difference(self._of_connected_workers(definition), definition, node)

    def explain(
        self, error: ConversionError, definition: Definition, node: str | None
    ) -> Exception:
        """Add the likely cause to the error for a result that could not be converted.

        If the worker on ``node`` has another version of the function, return a new error that shows
        both versions. Otherwise, return ``error``. Any thread may call this.
        """
        declared = self._declared.get(definition.name, {}).copy()
        difference = _describe_difference(declared, definition, node)
        if not difference:
            return error

        explained = ConversionError(f"{error}{difference}")
        explained.__cause__ = error.__cause__
        return explained

    def _of_connected_workers(self, definition: Definition) -> dict[Pid, Declaration]:
        scope = self._groups.scope(SCOPE)
        connected = {
            worker
            for prefix in (NAME_PREFIX, STREAM_JOB_PREFIX)
            for worker in scope.counts(queue_group(prefix + definition.name))
        }
        declared = self._declared.get(definition.name, {})
        return {worker: declared[worker] for worker in declared if worker in connected}


class CallerDeclaration:
    """The caller's version of a remote function, which a `Submitter` compares with each worker's.

    It implements `SubmittedDeclaration`.
    """

    def __init__(self, definition: Definition, versions: Versions) -> None:
        self._definition = definition
        self._versions = versions
        self.term = definition.declaration.term

        # The function may have become a generator, or the other way round.
        other_prefix = NAME_PREFIX if definition.signature.is_stream else STREAM_JOB_PREFIX
        self.related_name = other_prefix + definition.name

    def compare(self, worker: Pid, worker_term: Any) -> Callable[[Any], bool] | None:
        declaration = read_declaration(worker_term)
        if declaration is None:
            return None

        self._versions.record(self._definition, worker, declaration)
        return fit_test(self._definition.declaration, declaration)


def _describe_difference(
    declared: dict[Pid, Declaration], definition: Definition, node: str | None
) -> str:
    different = {
        worker: declaration
        for worker, declaration in declared.items()
        if _differ(declaration, definition.declaration) and node in (None, worker.node.name)
    }
    if not different:
        return ""
    return f"; {_list_versions(different)}, but the caller has {definition.declaration}"


def _differ(one: Declaration, other: Declaration) -> bool:
    """Return whether two declarations differ in a way that their texts show."""
    if one.is_unrelated_to(other):
        return True
    return any(
        getattr(one, field) != getattr(other, field)
        for field in ("text", "parameters", "result", "shards")
    )


def _list_versions(declared: dict[Pid, Declaration]) -> str:
    nodes = {declaration: worker.node.name for worker, declaration in declared.items()}
    versions = [f"{node} serves {declaration}" for declaration, node in nodes.items()]
    if len(versions) > MAX_LISTED_VERSIONS:
        versions[MAX_LISTED_VERSIONS:] = ["..."]
    return ", ".join(versions)
