"""Creates the workers of functions with ``shards``, and forwards calls to the owners of their keys.

A forwarded call is a call by key of this node, whose request and result are not converted.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.errors import ProcessDown
from barnacle_trio._calls.jobs.job import take_result
from barnacle_trio._calls.jobs.worker import JobWorker
from barnacle_trio._calls.shards import submitter as _submitter  # noqa: F401 - a peer can cause its use
from barnacle_trio._calls.shards.declaration import Shards
from barnacle_trio._calls.shards.holders import holders_of
from barnacle_trio._calls.shards.pins import Pins
from barnacle_trio._calls.shards.protocol import FORWARDED, Address
from barnacle_trio._calls.shards.steps import SteppedWorker
from barnacle_trio._calls.shards.worker import KeyedFunction, KeyedWorker
from barnacle_trio._execution.failure import Failure
from .call import Call, RawCall
from .caller import Caller
from .function import CallOptions, Definition
from .handler import Served
from .host import Host
from .reading import RemoteStream
from .stream_server import QueuedStreamServer


class KeyedServing:
    """What the functions with ``shards`` or ``covers`` on one node share."""

    def __init__(self, host: Host, caller: Caller) -> None:
        self._host = host
        self._caller = caller

    def worker_factory(
        self, served: Served, shards: Shards[Any], streams: QueuedStreamServer | None
    ) -> Callable[..., JobWorker]:
        """Return the constructor of a function's worker. ``streams`` is a generator's server."""
        definition = served.definition

        async def forward(request: Any, key: Any) -> Any:
            address = Address(*shards._keys.locate(key), holders_of(request), is_forwarded=True)
            forwarded = {**request, FORWARDED: True}
            call = RawCall(self._caller, definition, CallOptions(), forwarded, address)
            if streams is None:
                return take_result(await call.create_job().wait())
            return await self._relay(call, request, streams)

        function = KeyedFunction(
            label=definition.label,
            shards_name=shards.name,
            is_stream=streams is not None,
            may_add_slots=served.has_default_slots,
            owner=self._host.shard_owners[shards.name],
            groups=self._host.groups,
            meet=self._host.cluster.driver.search.meet,
            load_key=definition.signature.load_first,
            declare=definition.exceptions.declare,
            forward=forward,
        )
        if definition.is_transaction:
            return partial(SteppedWorker, self._host.stored.steps_for(definition), function)
        return partial(KeyedWorker, function)

    @contextmanager
    def serve_pins(self, definition: Definition, shards: Shards[Any]) -> Iterator[Pins]:
        """Let the callers of a function with ``covers`` pin shards during the block."""
        pins = Pins(definition.name, self._host.shard_owners[shards.name], self._host.processes)
        with pins.serving(self._host.peers):
            yield pins

    async def _relay(self, call: Call, request: Any, streams: QueuedStreamServer) -> Any:
        """Read a stream from the key's owner, and serve its items to the reader in ``request``.

        That reader may have no connection to the owner.
        """
        remote = RemoteStream(call)

        async def items(_request: Any) -> AsyncIterator[Any]:  # noqa: ASYNC900 - executors close it
            try:
                async for term in remote:
                    yield term
            except ProcessDown as error:
                losses.append(error)
                scope.cancel("the stream was lost")  # The reader must see a loss too.
                await trio.sleep_forever()

        losses: list[ProcessDown] = []
        async with remote:
            with trio.CancelScope() as scope:
                result = await streams.run_job(request, self._host.executors.create(items))
                # The reader has the failure. Unlike a worker, this task cannot return one.
                return None if isinstance(result, Failure) else result
        raise losses.pop()
