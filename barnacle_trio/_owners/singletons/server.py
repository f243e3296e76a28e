"""Runs a gen_server as a singleton, and keeps its global name registered."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.errors import BarnacleError, ConnectError, ProcessDown, RemoteError
from barnacle_trio._beam.processes.gen_server import GenServer
from barnacle_trio._beam.processes.mailbox import Process
from barnacle_trio._owners.names.names import GlobalNames
from barnacle_trio.etf import Atom
from .candidates import Candidate, create_candidate, singleton_label
from .election import Singletons
from .jobs import NAME_CHECK_INTERVAL

# Seconds between attempts to register a server's name while its previous process still has it.
SERVER_NAME_RETRY_DELAY = 0.1


class SingletonServer:
    """Runs a gen_server as a singleton, for `Node.serve_singleton`.

    Two global names are involved. ``{gen_server, name}`` elects the node that runs the server, and
    outlives restarts. ``name`` itself belongs to the current process of the server.
    """

    def __init__(
        self,
        name: Any,
        names: GlobalNames,
        register_name: Callable[[Any, Process], Awaitable[bool]],
        task_status: trio.TaskStatus[None],
    ) -> None:
        self.label = singleton_label(name)
        self._name = name
        self._names = names
        self._register_name = register_name
        self._task_status = task_status
        self._has_started = False
        self._candidate: Candidate  # It is set by `run`.
        self._process: Process | None = None  # the last process that got the name

    async def run(self, server: GenServer, singletons: Singletons, at_least: int) -> None:
        """Run ``server`` whenever this node is elected to run the singleton.

        ``server`` must have been created with `register` as its ``on_start`` callback.
        """
        election_name = (Atom("gen_server"), self._name)
        serve = partial(self._serve, server)
        self._candidate = create_candidate(self._name, at_least, election_name)
        await singletons.run(election_name, serve, at_least, self._report_started, self._candidate)

        # The node may have drained before the server started or stood by.
        self._report_started()

    async def register(self, process: Process) -> None:
        """Register a newly started server process under the global name; retry on failure."""
        while True:
            is_registered = False
            # These errors mean that a node has just disconnected.
            with suppress(ConnectError, ProcessDown, RemoteError):
                is_registered = await self._register_name(self._name, process)
                self._candidate.is_refused = not is_registered

            self._report_started()
            if is_registered:
                self._process = process
                return
            await trio.sleep(SERVER_NAME_RETRY_DELAY)

    async def _serve(self, server: GenServer) -> None:
        async with open_background(f"the singleton {self.label}") as nursery:
            nursery.start_soon(self._keep_name, name="keep the name of a singleton's server")
            await server.serve(trio.TASK_STATUS_IGNORED)

    async def _keep_name(self) -> None:
        """Register the name again whenever it is free, because any process may unregister it.

        No standby would take over, since this node stays elected.
        """
        while True:
            await trio.sleep(NAME_CHECK_INTERVAL)
            process = self._process
            if process is None or process.ended:
                continue  # The next process registers the name as it starts.

            # The process or the node may end meanwhile, or a node may disconnect.
            with suppress(BarnacleError, trio.ClosedResourceError):
                holders = await self._names.whereis_everywhere(self._name)
                if holders == {None}:
                    await self._register_name(self._name, process)
                if not process.ended:
                    self._candidate.is_refused = bool(holders - {None, process.pid})

    def _report_started(self) -> None:
        if not self._has_started:
            self._has_started = True
            self._task_status.started()
