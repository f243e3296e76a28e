"""One `Stored` on one worker."""

from collections.abc import Set
from contextlib import suppress
from typing import Any

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import is_local
from barnacle_trio._calls.jobs.protocol import SCOPE
from barnacle_trio._calls.remote.caller import Caller
from barnacle_trio._calls.remote.function import MAX_NAME_CHARS, Definition
from barnacle_trio._calls.remote.protocol import PLANNED
from barnacle_trio._calls.remote.serving import FunctionServer
from barnacle_trio._calls.shards.keys import MAX_KEY_BYTES
from barnacle_trio._calls.shards.owner import ShardOwner
from barnacle_trio._conversion.hints import name_of
from barnacle_trio.etf import DecodeError
from .databases import statements
from .databases.interface import Change, Plan, StoreError
from .declaration import Stored
from .grants import HOLDS, Grants, Identity, Send
from .maintenance import attempt
from .runner import Runner
from .store import Store
from .watchers import MAX_WATCHERS, Watchers

MAX_NOTICES = 32  # of one save. For more keys, a search is cheaper.
MAX_SCANS = 16


class ServedKeys:
    """Joins the parts that serve a `Stored`.

    Attributes:
      functions: its functions that this node serves, by name.
    """

    def __init__(self, stored: Stored[Any, Any], store: Store, caller: Caller, send: Send) -> None:
        host = self._host = caller.host
        self.name = stored.name
        self.codec = stored._codec
        self.store = store
        self.functions: dict[str, Definition] = {}
        self.runner = Runner(self.name, store, caller, self.functions, self._served_shards)
        self.watchers = Watchers(stored, store)

        is_bound = store.database.is_file and not is_local(host.name.host)
        identity = Identity(store.id, host.name.host.encode() if is_bound else b"")
        view, scope = host.shards.view(stored), host.groups.scope(SCOPE)
        self.grants = Grants(self.name, identity, store, view, scope, send, self.runner.search)

        self._stored = stored
        self._send = send
        self._owner: ShardOwner | None = None

    def _served_shards(self) -> Set[int]:
        return set() if self._owner is None else self._owner.served

    async def run(
        self, server: FunctionServer, *, task_status: trio.TaskStatus[ServedKeys]
    ) -> None:
        """Own shards, run their planned calls, and serve the two streams, until cancelled."""
        stored = self._stored
        await self._check_key_type()
        # The limit on watchers is a refusal, so a few more must get a slot to be told.
        watch = stored.watch.implement(self.watchers.watch, max_concurrent=MAX_WATCHERS + 100)
        async with (
            self._host.shards.attach(stored, locks=self.grants) as self._owner,
            open_background(f"the keys of {self.name}") as nursery,
        ):
            self.watchers.nursery = nursery
            await nursery.start(server.serve, [watch])
            nursery.start_soon(self._serve_scans, server)
            nursery.start_soon(self.runner.run)
            task_status.started(self)
            await trio.sleep_forever()

    async def _check_key_type(self) -> None:
        """With another type, no call would find its key's state, and each would start without one.

        One key that fits is enough, because a type may lose values, as an enum may lose a member.
        """
        database, query = self.store.database, statements.SAMPLE_KEYS
        try:  # The store's own connections end with the node, which may close during this start.
            rows = await attempt(database, lambda connection: connection.query(query, self.name))
        except StoreError as error:
            raise ConfigurationError(str(error)) from None
        has_states = any(has_state for _key, has_state in rows)
        if has_states and not any(self._is_key(key) for key, _has_state in rows):
            raise ConfigurationError(
                f"the states of {self.name!r} in {database.label} were saved with another key_type "
                f"than {name_of(self._stored.key_type)}, so no call would find them: restore that "
                "type, or scan them into a Stored with a new name"
            )

    @trio.lowlevel.enable_ki_protection
    async def _serve_scans(self, server: FunctionServer) -> None:
        """Any worker can scan, except one whose store is not that of the others."""
        grants = self.grants
        scan = self._stored.scan.implement(self.watchers.scan, max_concurrent=MAX_SCANS)

        async def serve() -> None:
            with suppress(trio.ClosedResourceError):  # The node is leaving.
                await server.serve([scan])

        while True:  # noqa: ASYNC913 - leaving the nursery is a checkpoint
            while grants.obstacle is not None:
                await grants.changed.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve)
                while grants.refusal is None:
                    await grants.changed.wait()
                nursery.cancel_scope.cancel("this worker has another store")

    # -- for transactions -------------------------------------------------------------------------

    def locate(self, key: Any) -> tuple[object, bytes]:
        """Return the tenure of a key's shard, and the key as the database has it."""
        shard, encoded = self._stored._keys.locate(key)
        return self.grants.tenure(shard), encoded

    def on_saved(self, change: Change) -> None:
        self.watchers.refresh(change.key)
        if not change.plans:
            return

        first_calls: dict[tuple[str, bytes], Plan] = {}
        for plan in change.plans:
            if plan.is_timer:
                self.runner.notify(plan.key, plan.function, plan.due)
            else:
                first_calls.setdefault((plan.name, plan.key), plan)
        self._notify_owners(list(first_calls.values()))

    # -- between workers --------------------------------------------------------------------------

    def _notify_owners(self, plans: list[Plan]) -> None:
        """Tell the owners of some keys about new calls. If that is lost, their look finds them."""
        view = self._host.shards.view_by_name
        if len(plans) > MAX_NOTICES:
            for name in {plan.name for plan in plans}:
                for node in view(name).workers:
                    self._send(node, (PLANNED, name))
            return

        for plan in plans:
            if (owner := view(plan.name).chosen(plan.shard)) is not None:
                self._send(owner, (PLANNED, plan.name, plan.key, plan.function))

    def receive(self, peer: NodeName, tag: Any, fields: list[Any]) -> None:
        if tag is HOLDS:
            self.grants.receive(peer, fields)
        elif tag is PLANNED:
            self._receive_notice(fields)

    def _receive_notice(self, fields: list[Any]) -> None:
        match fields:
            case []:
                self.runner.search()
            case [bytes(key), bytes(function)] if self._is_key(key):
                self.runner.notify(key, function[: 4 * MAX_NAME_CHARS].decode(errors="replace"))

    def _is_key(self, encoded: bytes) -> bool:
        """Return whether these bytes are exactly one key, as the runner needs for a request."""
        keys = self._stored._keys
        try:
            return len(encoded) <= MAX_KEY_BYTES and keys.locate(keys.decode(encoded))[1] == encoded
        except DecodeError, ValueError:
            return False
