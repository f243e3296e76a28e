"""The commands ``cordon`` and ``uncordon``, which take a node out of service and back."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from barnacle_trio import Node, NodeName
from barnacle_trio._base.validation import check_seconds
from barnacle_trio._node.leaving.cordon_requests import (
    CordonRefused,
    request_cordon,
    request_uncordon,
)
from . import _console as console
from ._options import ConnectOptions, Peer, Verbose
from ._status import open_status_client

CORDON_HELP = """Workers of `barnacle serve` accept this command. Another program must call
`open_node(allow_cordon=True)`. The node stays cordoned until `barnacle uncordon` or a restart, even
if this command is interrupted.

Exit codes: 0 the node is cordoned and idle, 1 it has refused or did not respond, 3 it still has
work after the grace period, or was uncordoned in the meantime."""


async def cordon(
    node: Peer,
    /,
    *,
    grace: float = 10.0,
    connection: ConnectOptions = ConnectOptions(),
    verbose: Verbose = 0,
) -> int:
    """Take a worker out of service: its calls finish, and its shards and singletons move.

    Args:
      grace: seconds to wait for that. After them, shards and singletons are cancelled, but other
        calls continue.
    """
    console.configure_logging(verbose, long_running=False)
    check_seconds("--grace", grace, allow_zero=True, finite=True)
    async with _connect(node, connection) as local:
        is_idle = await request_cordon(local.call, node, grace=grace)

    if is_idle:
        await console.write(f"{node} is cordoned, and its work has ended or moved")
        return console.OK
    await console.write(
        f"{node} still has work, had to cancel the code of a key, or was uncordoned: see its log, "
        "or run this command again to wait for longer"
    )
    return console.PARTIAL


async def uncordon(
    node: Peer, /, *, connection: ConnectOptions = ConnectOptions(), verbose: Verbose = 0
) -> None:
    """Put a cordoned worker back into service."""
    console.configure_logging(verbose, long_running=False)
    async with _connect(node, connection) as local:
        await request_uncordon(local.call, node)
    await console.write(f"{node} is in service")


@asynccontextmanager
async def _connect(peer: NodeName, connection: ConnectOptions) -> AsyncIterator[Node]:
    async with open_status_client(peer, connection) as client:
        await client.node.connect(peer)
        kind = client.node._describe_foreign_kind(peer)
        if kind is not None:  # It would never reply.
            raise CordonRefused(f"{peer} is a {kind}: only Python nodes can be cordoned")
        yield client.node
