"""The error of `Node.run_all`."""

from collections.abc import Mapping
from typing import Any

from barnacle_trio._base.errors import BarnacleError
from barnacle_trio._base.names import NodeName


class IncompleteError(BarnacleError):
    """`Node.run_all` lacks the result of at least one worker. The others have run the function.

    - ``results``: the result of each worker that has returned one, by node name.
    - ``errors``: an exception for each other node, by node name. It is what `Node.run` would raise,
      or a `PeerUnreachable` if the node may be a worker, but could not be called.

    If this leaves a served function, its caller gets a `RemoteError` with the same message, but
    neither of the dicts. That also holds if ``raises`` lists this class: the caller then gets an
    `IncompleteError` whose dicts are empty.
    """

    def __init__(
        self,
        message: str,
        results: Mapping[NodeName, Any] | None = None,
        errors: Mapping[NodeName, Exception] | None = None,
    ) -> None:
        super().__init__(message)
        # ``raises`` sends no attribute with this prefix. Exceptions could not be converted, and
        # partial results are not meant for the caller of another function.
        self._barnacle_results = dict(results or {})
        self._barnacle_errors = dict(errors or {})

    @property
    def results(self) -> dict[NodeName, Any]:
        return getattr(self, "_barnacle_results", {})

    @property
    def errors(self) -> dict[NodeName, Exception]:
        return getattr(self, "_barnacle_errors", {})
