"""What remote functions need from their node."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Protocol

from barnacle_trio._beam.processes.exposed import Exposed
from barnacle_trio._beam.processes.mailbox import Mailbox
from barnacle_trio._beam.processes.signals import Dest
from barnacle_trio._calls.host import NodeParts
from barnacle_trio._calls.jobs.protocol import Level
from barnacle_trio._calls.jobs.submitter import Submitter
from barnacle_trio._calls.streams.reader import StreamReader
from barnacle_trio._status.tracker import Overview
from barnacle_trio.etf import Reference
from .census import Census

if TYPE_CHECKING:
    from barnacle_trio._calls.shards.owner import ShardOwner
    from barnacle_trio._calls.shards.service import ShardService
    from barnacle_trio._calls.shards.steps import CreateSteps
    from .function import Definition


class Transactions(Protocol):
    """The part of `StoredService` that serving a function with stored keys needs."""

    def attach(self, definition: Definition) -> AbstractAsyncContextManager[None]: ...
    def steps_for(self, definition: Definition) -> CreateSteps: ...


class Host(NodeParts, Protocol):
    """The parts of `Runtime` that this package uses."""

    exposed: Exposed
    overview: Overview
    census: Census
    shard_owners: dict[str, ShardOwner]

    @property
    def shards(self) -> ShardService: ...
    @property
    def stored(self) -> Transactions: ...
    async def connect_peer(self, name: str) -> None: ...
    def create_submitter(self, name: str, level: Level, **options: Any) -> Submitter: ...
    def create_stream_reader(
        self, mailbox: Mailbox, dest: Dest, ref: Reference
    ) -> StreamReader: ...
