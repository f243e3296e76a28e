"""Global names for a member, which has a full copy of the name table."""

import logging
import math
from collections.abc import AsyncIterator, Set
from contextlib import asynccontextmanager, suppress
from functools import partial
from operator import ne
from typing import Any

import trio

from barnacle_trio._base.errors import ConfigurationError, PeerUnreachable
from barnacle_trio._base.names import NodeName, parse_name
from barnacle_trio._beam.processes.exposed import Functions
from barnacle_trio._beam.processes.mailbox import Process
from barnacle_trio._core.loop.joining import Joining
from barnacle_trio._owners.exclusive_work import NODE_CLOSED
from barnacle_trio._owners.keys import GLOBAL_NAME_SERVER, Key
from barnacle_trio._owners.rules.limits import REPLY_TIMEOUT
from barnacle_trio.etf import Atom, EncodeError, Pid, decode, encode
from . import messages
from .member import NO, OK, GlobalMember
from .merging import SETTLE_TIME
from .messages import NameEntry
from .name_table import MAX_NAMES, name_key
from .names import (
    ALREADY_NAMED_MESSAGE,
    GET_KNOWN,
    TWO_NAMES,
    YES,
    AlreadyNamedError,
    GlobalNames,
    pid_of,
)
from .names_lock import NamesLock

logger = logging.getLogger("barnacle_trio.messages")

REGISTER = Atom("register")
UNREGISTER = Atom("unregister")

# Seconds for which the set of members must be unchanged before `audit_beam_nodes` runs a check.
AUDIT_DELAY = 3.0
# The maximum number of audits in a row, if a BEAM node's members or names still differ from ours.
MAX_AUDIT_ROUNDS = 5
# Seconds for the audit of one node.
AUDIT_TIMEOUT = 5.0

# OTP's ETS table of global names. Its rows are ``{Name, Pid, Method, Ref}``.
NAMES_TABLE = Atom("global_names")
# In an ETS match specification, these stand for any value and for the whole row.
MATCH_ANY = Atom("_")
WHOLE_ROW = Atom("$_")


class MemberNames(GlobalNames):
    """Looks up names in the local table, and changes them on all members under the names lock."""

    loss_detection_delay = 0.0
    counted_nodes = "members (visible BEAM nodes, or Python nodes with member=True)"

    def __init__(self, member: GlobalMember, joining: Joining) -> None:
        self._member = member
        self._nursery = member.nursery
        self._joining = joining
        self._expected = {}
        self.change_callbacks = member.change_callbacks
        # Lets only one local task at a time compete for the names lock.
        self._local_lock = trio.Lock()
        # The functions that guests call on this node.
        self.functions: Functions = {
            ("global", "register_name"): self._register_for_guest,
            ("global", "unregister_name"): self._unregister_for_guest,
            ("global", "whereis_name"): self._whereis_for_guest,
        }

    def known_holder(self, key: Key, *, last_seen: Pid | None) -> Pid | None:
        return self._member.names.get_pid_by_key(key)

    def may_own(self) -> bool:
        return True

    def unavailable_reason(self) -> str | None:
        return self._member.partitions.isolation_reason()

    def node_count(self) -> int:
        return 1 + len(self._member.known)

    async def whereis(self, name: Any) -> Pid | None:
        await self._check_available()
        if self._member.names.get_pid(name) is None:
            await self._wait_for_merges(SETTLE_TIME)
        return self._member.names.get_pid(name)

    async def whereis_everywhere(self, name: Any) -> set[Pid | None]:
        """Look up a name locally, since all members have the same table."""
        await trio.lowlevel.checkpoint()
        return {self._member.names.get_pid(name)}

    async def register(self, name: Any, process: Pid | Process) -> bool:
        return await self._change_name(name, pid_of(process))

    async def unregister(self, name: Any) -> None:
        await self._change_name(name, None)

    async def _check_available(self) -> None:
        await trio.lowlevel.checkpoint()
        reason = self.unavailable_reason()
        if reason is not None:
            raise PeerUnreachable(reason)

    async def _wait_for_merges(self, max_seconds: float = math.inf) -> None:
        """Wait until this node has merged its name table with those of all connected members."""
        with trio.move_on_after(max_seconds):
            await trio.lowlevel.checkpoint()
            while self._member.merges.may_lack_names():
                with trio.move_on_after(SETTLE_TIME):
                    await self._member.state_changed.park()

    async def _change_name(self, name: Any, pid: Pid | None) -> bool:
        """Register a name, or unregister it if ``pid`` is None.

        The change runs in a background task. Once that task holds the names lock, it finishes even
        if the caller is cancelled, so that all members end up with the same table.
        """
        name_key(name)  # Raises for an invalid name.
        await self._check_available()
        name = decode(encode(name))  # Make a copy that no other task can modify.

        scope = trio.CancelScope()
        done = trio.Event()
        result: bool | Exception = trio.ClosedResourceError(NODE_CLOSED)

        async def change() -> None:
            nonlocal result
            try:
                with scope:
                    async with self._local_lock:
                        await self._wait_for_merges()  # A merge may introduce absent members.
                        await self._member.wait_for_absent_members()
                        async with self._names_lock() as (owner, locked_nodes):
                            with trio.move_on_after(
                                3 * REPLY_TIMEOUT, shield=True
                            ) as timeout_scope:
                                result = await self._apply_change(name, pid, locked_nodes, owner)
                        if timeout_scope.cancelled_caught:
                            result = PeerUnreachable("the other members did not answer in time")
            except (ConfigurationError, PeerUnreachable) as error:
                result = error
            finally:
                done.set()

        self._nursery.start_soon(change, name="change a global name")
        try:
            await done.wait()
        finally:
            scope.cancel("the caller was cancelled")

        if isinstance(result, Exception):
            raise result
        return result

    @asynccontextmanager
    async def _names_lock(self) -> AsyncIterator[tuple[NamesLock, Set[NodeName]]]:
        """Acquire the lock on global names. Yield the `NamesLock` and the peers that are locked.

        The caller must hold `_local_lock`.
        """
        member = self._member
        while True:
            # A member that is about to reconnect, or has not merged yet, may have the name.
            await member.driver.wait_for_peers()
            await self._wait_for_merges()
            owner, nodes = NamesLock(member.driver), frozenset(member.known)
            try:
                is_held = await owner.take(nodes, wait=True)
                may_lack_names = member.merges.may_lack_names() or member.driver.awaits_peers
                if is_held and member.known <= nodes and not may_lack_names:
                    yield owner, nodes & member.known
                    return
            finally:
                owner.stop()

    async def _apply_change(
        self, name: Any, pid: Pid | None, nodes: Set[NodeName], owner: NamesLock
    ) -> bool:
        """Register a name on all members, or unregister it if ``pid`` is None.

        Returns whether ``pid`` has the name afterwards.
        """
        names = self._member.names
        if pid is None:
            names.remove(name)
            await self._call_members(owner, nodes, (UNREGISTER, name))
            return False

        holder = names.get_pid(name)
        if holder is not None:
            return holder == pid
        if names.has_other_name(pid, name):
            raise AlreadyNamedError(ALREADY_NAMED_MESSAGE)
        if len(names) >= MAX_NAMES:
            raise ConfigurationError(
                f"the cluster already has the maximum of {MAX_NAMES} global names"
            )

        # Ask Python members first. BEAM nodes never refuse, and would overwrite the current holder.
        request = (REGISTER, name, pid, messages.RANDOM_EXIT)
        beam_nodes = {node for node in nodes if self._member.is_beam(node)}
        replies = await self._call_members(owner, nodes - beam_nodes, request)
        if NO in replies.values():
            # That member knows a holder on a node that this one is not connected to. Roll back.
            accepted = {node for node, reply in replies.items() if reply == YES}
            await self._call_members(owner, accepted, (UNREGISTER, name))
            return False

        await self._call_members(owner, beam_nodes, request)
        names.put(NameEntry(name, pid))
        return True

    async def _call_members(
        self, owner: NamesLock, nodes: Set[NodeName], request: Any
    ) -> dict[NodeName, Any]:
        """Send a request to members, and return their replies."""
        replies, timed_out = await owner.multicall(nodes, request)
        for node in timed_out:
            # The state of a silent Python member is unknown, so force a reconnect and a new merge.
            # A BEAM node never refuses, and will apply the request as soon as it can.
            if not self._member.is_beam(node):
                self._member.close(node)
        return replies

    # -- requests from guests ---------------------------------------------------------------------

    async def _register_for_guest(self, name: Any, pid: Any) -> Atom:
        if not isinstance(pid, Pid) or parse_name(pid.node.name) is None:
            return NO
        try:
            return YES if await self.register(name, pid) else NO
        except AlreadyNamedError:  # Of any other error, the guest receives the message.
            return TWO_NAMES

    async def _unregister_for_guest(self, name: Any) -> Atom:
        await self.unregister(name)
        return OK

    async def _whereis_for_guest(self, name: Any) -> Pid | Atom:
        return await self.whereis(name) or Atom("undefined")

    # -- auditing BEAM nodes ----------------------------------------------------------------------

    async def audit_beam_nodes(self) -> None:
        """Keep checking that BEAM nodes know the same members and names as this node.

        After rapid reconnects, OTP's ``global`` can forget a node or its names on one side of a
        connection, and never notices. Each time the set of members has stopped changing, this task
        compares each BEAM node with this node, and adds whatever is missing.
        """
        members = self._member.members.view
        while True:
            known = members.value
            for _ in range(MAX_AUDIT_ROUNDS):
                with trio.move_on_after(AUDIT_DELAY) as quiet_period:
                    await members.wait_value(partial(ne, known))
                if not quiet_period.cancelled_caught:
                    break  # The members changed, so start over.

                beam_nodes = [peer for peer in sorted(known) if self._member.is_beam(peer)]
                in_sync = [await self._audit(peer, known) for peer in beam_nodes]
                if all(in_sync):
                    break
            await members.wait_value(partial(ne, known))

    async def _audit(self, peer: NodeName, known: Set[NodeName]) -> bool:
        """Return whether a BEAM node knows the same members and names as this node.

        If it does not, send it the members and names that it lacks, and copy the names that only
        it has.
        """
        member = self._member
        expected_nodes = {member.local_name, *known} - {peer}
        try:
            with trio.move_on_after(AUDIT_TIMEOUT):
                peer_known_nodes = await member.call(
                    peer, "gen_server", "call", (GLOBAL_NAME_SERVER, GET_KNOWN)
                )
                peer_name_count = await member.call(
                    peer, "ets", "info", (NAMES_TABLE, Atom("size"))
                )
                knows_all_nodes = expected_nodes <= {*messages.read_nodes(peer_known_nodes)}
                if knows_all_nodes and peer_name_count == len(member.names):
                    return True

                logger.debug("[%s] may lack members or names", peer)
                async with self._local_lock, self._names_lock() as (owner, locked_nodes):
                    size_before = len(member.names)
                    missing = await self._reconcile_names(peer)

                    # The sizes can stay different, if one node cannot store a name of the other.
                    nothing_to_add = not missing and size_before == len(member.names)
                    if nothing_to_add and knows_all_nodes:
                        return True

                    if peer in locked_nodes:
                        nodes = tuple(sorted({member.local_name, *locked_nodes} - {peer}))
                        external = tuple(entry for entry in missing if entry.registrar)
                        member.send(
                            peer, messages.NewNodes(missing, external, nodes, owner.pid), owner
                        )
        except Exception as error:  # A bad reply from a peer must not crash this node.
            logger.debug("[%s] could not compare global names: %r", peer, error)
        return False

    async def _reconcile_names(self, peer: NodeName) -> list[NameEntry]:
        """Copy the names that a BEAM peer has and we lack, and return those that the peer lacks."""
        table = self._member.names
        names = await self._member.call(peer, "global", "registered_names", ())

        peer_names = {}
        for count, name in enumerate(names, 1):
            with suppress(EncodeError):  # The name is too large for a Python member.
                peer_names[name_key(name)] = name
            if count % messages.BATCH_SIZE == 0:
                await trio.lowlevel.checkpoint()
        missing_on_peer = table.entries(exclude=peer_names)

        match_spec: list[Any] = [
            ((name, MATCH_ANY, MATCH_ANY, MATCH_ANY), [], [WHOLE_ROW])
            for key, name in peer_names.items()
            if key not in table
        ]
        if match_spec:
            rows = await self._member.call(peer, "ets", "select", (NAMES_TABLE, match_spec))
            missing_here = [NameEntry(name, pid, method) for name, pid, method, _ in rows]
            await self._member.updater.apply(missing_here, ())
        return missing_on_peer
