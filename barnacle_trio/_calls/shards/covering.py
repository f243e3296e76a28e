"""The caller's side of a function with ``covers``: pins that cover each shard exactly once.

`Node.run_all` takes two steps, so that the function runs at most once at each worker. First it asks
all workers to pin their shards, again and again, until the pins fit together. Then it calls the
function under each pin. `pins.py` has the worker's side.
"""

from collections.abc import Collection
from contextlib import suppress
from functools import reduce
from operator import or_
from typing import Final

import trio

from barnacle_trio._base.errors import ConnectError, ProcessDown
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control
from barnacle_trio._calls.host import NodeParts
from barnacle_trio.etf import Atom
from .keys import SHARD_COUNT

# ``{pin, Id, Shards, Depth}`` is a call whose reply has one bit for each pinned shard.
# The key ``pin`` of a function's request has the same id.
PIN: Final = Atom("pin")
RELEASE: Final = Atom("release")  # ``{release, Id}`` is a plain message.
MASK_BYTES: Final = SHARD_COUNT // 8

# All durations are in seconds. Each doubles with each attempt, from the first value to the second.

# The wait for the replies is short, because the pins that have been granted delay hand-overs.
MIN_REPLY_TIMEOUT: Final = 0.5
MAX_REPLY_TIMEOUT: Final = 8.0
MIN_RETRY_DELAY: Final = 0.01
MAX_RETRY_DELAY: Final = 0.25


def service_name(function: str) -> Atom:
    """Return the registered name of the process that pins shards for a function."""
    return Atom(f"remote-pins:{function}")


class Cover:
    """The pins of one call. `release` must be called in the end. `Pin` explains ``depth``.

    Attributes:
      pin_id: identifies the pins of the last attempt.
      masks: the shards that each worker has pinned in that attempt, as the bits of an integer.
    """

    def __init__(self, host: NodeParts, function: str, shards: str, depth: int = 0) -> None:
        self._host = host
        self._service = service_name(function)
        self._shards = shards
        self._depth = depth
        self._pid = host.processes.identifiers.make_pid()
        self._asked: set[NodeName] = set()
        self._reply_timeout = MIN_REPLY_TIMEOUT
        self._retry_delay = MIN_RETRY_DELAY
        self.pin_id = host.processes.identifiers.make_reference()
        self.masks: dict[NodeName, int] = {}

    async def try_to_pin(self, workers: Collection[NodeName]) -> bool:
        """Ask the workers for pins. Unless they cover each shard once, release them, and pause."""
        self.pin_id = self._host.processes.identifiers.make_reference()
        masks: dict[NodeName, int] = {}
        with trio.move_on_after(self._reply_timeout) as scope:
            async with trio.open_nursery() as nursery:
                for name in workers:
                    nursery.start_soon(self._pin, name, masks)
        self.masks = masks
        if self._is_exact():
            return True

        self.release()
        if scope.cancelled_caught:
            self._reply_timeout = min(2 * self._reply_timeout, MAX_REPLY_TIMEOUT)
        await trio.sleep(self._retry_delay)
        self._retry_delay = min(2 * self._retry_delay, MAX_RETRY_DELAY)
        return False

    def release(self) -> None:
        """Release all pins. A worker releases its own as soon as the function has ended there."""
        message = control.RegSend(self._pid, self._service, (RELEASE, self.pin_id))
        while self._asked:
            self._host.processes.emit(self._asked.pop(), message)

    def describe_gap(self) -> str:
        """Say why the last attempt has failed."""
        covered = self._union().bit_count()
        if covered == SHARD_COUNT:
            return f"two workers own the same shards of {self._shards!r}: connect the workers"
        return (
            f"{SHARD_COUNT - covered} of the {SHARD_COUNT} shards of {self._shards!r} are moving, "
            "still opening their listed keys, or on a node that is unreachable or lacks the "
            "function: see `barnacle status`"
        )

    async def _pin(self, name: NodeName, masks: dict[NodeName, int]) -> None:
        self._asked.add(name)
        request = (PIN, self.pin_id, self._shards, self._depth)
        with suppress(ProcessDown, ConnectError, trio.ClosedResourceError):
            reply = await self._host.messaging.call((self._service, name), request)
            if type(reply) is bytes and len(reply) == MASK_BYTES and any(reply):
                masks[name] = int.from_bytes(reply)

    def _is_exact(self) -> bool:
        total = sum(mask.bit_count() for mask in self.masks.values())
        return total == self._union().bit_count() == SHARD_COUNT

    def _union(self) -> int:
        return reduce(or_, self.masks.values(), 0)
