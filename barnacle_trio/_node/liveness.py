"""Checks whether a peer or one of its processes is alive: `Node.ping`, `Node.wait_for_process`."""

import trio

from barnacle_trio._base.errors import ConnectError, RemoteProtocolError
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.values import wait_any
from barnacle_trio._beam.processes.inbox import MAX_MAILBOX
from barnacle_trio._beam.processes.signals import GlobalName
from barnacle_trio._beam.protocol.frames import frame
from .runtime import Runtime

# Bounds, in seconds, of the exponential backoff between two checks for a process.
INITIAL_POLL_INTERVAL = 0.05
MAX_POLL_INTERVAL = 1.0
# Seconds that a Go node or AtomVM has to report that a monitored name is not registered.
FOREIGN_MONITOR_TIMEOUT = 1.0


async def ping_peer(runtime: Runtime, name: str) -> bool:
    """Connect to a peer if necessary, and return whether it answers a probe in time."""
    peer = runtime.check_peer(name)
    await trio.lowlevel.checkpoint()
    if peer == runtime.name:
        return True

    answered = trio.Event()
    reference = runtime.identifiers.make_reference()
    with trio.move_on_after(runtime.settings.connect_timeout):
        try:
            await runtime.dialler.connect(peer)
        except ConnectError, RemoteProtocolError:
            return False
        connection = runtime.peers.get(peer)
        if connection is None:
            return False

        try:
            probe = runtime.kernel.make_probe(
                reference, answered.set, connection.capabilities.agreed
            )
            connection.writer.send(frame(probe))
            await wait_any(connection.closed.wait, answered.wait)
        finally:
            runtime.kernel.forget(reference)
    return answered.is_set()


async def poll_for_process(runtime: Runtime, dest: tuple[str, str] | GlobalName) -> None:
    """Poll until a process is registered under a local or global name."""
    interval = INITIAL_POLL_INTERVAL
    while not await _is_registered(runtime, dest):
        await trio.sleep(interval)
        interval = min(2 * interval, MAX_POLL_INTERVAL)


async def _is_registered(runtime: Runtime, dest: tuple[str, str] | GlobalName) -> bool:
    runtime.check_open()
    try:
        if isinstance(dest, GlobalName):
            return await runtime.cluster.names.whereis(dest.name) is not None
        return await _is_registered_on_node(runtime, dest)
    except ConnectError:
        return False


async def _is_registered_on_node(runtime: Runtime, dest: tuple[str, str]) -> bool:
    """Return whether a name is registered on a node, by monitoring it and checking for `Down`."""
    node_name = dest[1]
    await runtime.connect_peer(node_name)
    connection = runtime.peers.get(NodeName(node_name))
    if connection is not None and connection.capabilities.is_c_or_java:
        return True  # These nodes accept messages for any name.

    runtime.check_open()
    async with runtime.messaging.open_mailbox(
        None, trap_exits=False, max_length=MAX_MAILBOX
    ) as mailbox:
        mailbox.monitor(dest)
        if connection is not None and connection.capabilities.is_foreign:
            # A Go or AtomVM node may not answer pings, so wait for a fixed time instead.
            await trio.sleep(FOREIGN_MONITOR_TIMEOUT)
            return len(mailbox) == 0

        # Signals are ordered, so a `Down` would arrive before the reply to this ping.
        is_alive = await ping_peer(runtime, node_name)
        return is_alive and len(mailbox) == 0
