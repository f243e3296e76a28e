"""The stored keys of one node. It opens the store while it serves any of their functions."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any, cast

import trio

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control
from barnacle_trio._calls.jobs.protocol import SCOPE
from barnacle_trio._calls.remote.caller import Caller
from barnacle_trio._calls.remote.function import Definition
from barnacle_trio._calls.remote.host import Host
from barnacle_trio._calls.remote.serving import FunctionServer
from barnacle_trio._calls.shards.steps import CreateSteps
from barnacle_trio.etf import Atom
from . import STORE_VARIABLE
from .databases.interface import Database
from .databases.urls import FORMS, parse_store
from .declaration import Stored
from .figures import StoreFigures
from .served import ServedKeys
from .shared import SharedTask
from .store import Store
from .transaction import Transaction
from .upkeep import Upkeep

SERVICE_NAME = Atom("barnacle_stored")  # It gets the messages between the workers of stored keys.


class StoredService:
    """``source`` is the node's option ``store``, or a database for it.

    Attributes:
      store: None while the node serves no stored keys.
      served: by name.
    """

    def __init__(
        self, host: Host, caller: Caller, server: FunctionServer, source: str | Database | None
    ) -> None:
        self.store: Store | None = None
        self.served: dict[str, ServedKeys] = {}
        self.figures = StoreFigures()
        self._host = host
        self._caller = caller
        self._server = server
        self._source = source
        self._store_task = SharedTask[Store](host.nursery, self._run_store)
        self._tasks: dict[Stored[Any, Any], SharedTask[ServedKeys]] = {}
        host.processes.serve(SERVICE_NAME, self._receive)

    @asynccontextmanager
    async def attach(self, definition: Definition) -> AsyncIterator[None]:
        """Make this node a worker of a function's stored keys for the duration of the block.

        Raises:
          ConfigurationError: the node has no store that it can use, or the `Stored` is invalid.
        """
        stored = cast("Stored[Any, Any]", definition.shards)
        if self._source is None:
            raise ConfigurationError(
                f"{definition.label}() has stored keys, but this node has no store: set "
                f"{STORE_VARIABLE}, --store or open_node(store=...) to {FORMS}"
            )
        if stored not in self._tasks:
            self._tasks[stored] = SharedTask(self._host.nursery, partial(self._run_keys, stored))

        async with self._tasks[stored].use() as keys:
            keys.functions[definition.name] = definition
            try:
                yield
            finally:
                del keys.functions[definition.name]

    def steps_for(self, definition: Definition) -> CreateSteps:
        """Return the constructor of the transactions of a function that is attached."""
        name = cast("Stored[Any, Any]", definition.shards).name
        return partial(Transaction, self.served[name], definition)

    async def _run_store(self, *, task_status: trio.TaskStatus[Store]) -> None:
        source = self._source
        database = source if isinstance(source, Database) else parse_store(source)
        with closing(Store(database, self.figures)) as store:
            await store.open()
            self.store = store
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(store.run, name="use the store")
                    nursery.start_soon(Upkeep(store, self.served).run, name="look after the store")
                    task_status.started(store)
            finally:
                self.store = None

    async def _run_keys(  # noqa: ASYNC128 - task_status is forwarded
        self, stored: Stored[Any, Any], *, task_status: trio.TaskStatus[ServedKeys]
    ) -> None:
        _ = stored._codec  # A mistake in the program needs no database to show.
        async with self._store_task.use() as store:
            keys = ServedKeys(stored, store, self._caller, self._send)
            # If the name is taken, `run` raises, and the other `Stored` must stay.
            self.served.setdefault(stored.name, keys)
            try:
                await keys.run(self._server, task_status=task_status)
            finally:
                if self.served.get(stored.name) is keys:
                    del self.served[stored.name]

    def _send(self, node: NodeName, message: tuple[Any, ...]) -> None:
        sender = self._host.groups.scope(SCOPE).pid
        self._host.processes.emit(node, control.RegSend(sender, SERVICE_NAME, message))

    def _receive(self, peer: NodeName, message: Any) -> None:
        match message:
            case tuple((tag, bytes(name), *fields)):
                if (keys := self.served.get(name.decode(errors="replace"))) is not None:
                    keys.receive(peer, tag, fields)
