"""The error of `Node.run_all`."""

from collections.abc import Mapping
from typing import Any

from barnacle_trio._base.errors import BarnacleError
from barnacle_trio._base.names import NodeName


class IncompleteError(BarnacleError):
    """`Node.run_all` lacks the result of at least one worker. The others have run the function.

    If this leaves a served function, its caller gets a `RemoteError` with the same message, but
    without `results` and `errors`. If ``raises`` lists this class, the caller gets an
    `IncompleteError` in which both are empty.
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
        """The result of each worker that has returned one, by node name."""
        return getattr(self, "_barnacle_results", {})

    @property
    def errors(self) -> dict[NodeName, Exception]:
        """An exception for each other node, by node name.

        It is what `Node.run` would raise, or a `PeerUnreachable` if the node may be a worker, but
        could not be called. A `DiscoveryError` under the caller's own name means that it knows no
        peer, because discovery has never worked.
        """
        return getattr(self, "_barnacle_errors", {})
