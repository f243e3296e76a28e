"""A coroutine is true, but a predicate that returns one must accept nothing."""

import pytest
import trio

from barnacle_trio import ConfigurationError, HandshakeRefused, epmd, only
from tests.support.tls_lab import Lab, open_tls_pair


async def never(*_values):
    await trio.lowlevel.checkpoint()
    return False


def forwards(*values):
    return never(*values)


async def test_async_guard_is_rejected(network):
    with pytest.raises(ConfigurationError, match="match must be a synchronous function"):
        only(epmd(["a@h"]), ["b", never])
    with pytest.raises(ConfigurationError, match="allow must be a synchronous function"):
        async with network.open_node("a@h", allow=never):
            pass


async def test_guard_that_returns_awaitable_refuses(network, caplog):
    assert not await only(epmd(["a@h"]), forwards)("me@h")
    async with network.open_node("a@h", allow=forwards) as node, network.open_node("b@h") as peer:
        for dialling, dialled in ((node, peer), (peer, node)):
            with pytest.raises(HandshakeRefused):
                await dialling.connect(dialled.name)
    assert "allow=forwards is treated as false" in caplog.text


async def test_async_check_name_accepts_no_certificate(tmp_path):
    lab = Lab(tmp_path)
    with pytest.raises(ConfigurationError, match="check_name must be a synchronous function"):
        lab.options(check_name=never)

    careless = lab.options(check_name=forwards)
    async with open_tls_pair(careless, careless) as (one, other):
        with pytest.raises(HandshakeRefused, match="got an awaitable"):
            await one.connect(other.name)


async def test_waiting_with_async_predicate_raises(single_node, nursery):
    with pytest.raises(ConfigurationError, match="got an awaitable"):
        await single_node.nodes.wait_value(never)

    async with single_node.open_mailbox() as box:
        nursery.start_soon(single_node.send, box.pid, "kept")
        for _ in range(2):  # The message arrives during the first call.
            with pytest.raises(ConfigurationError, match="got an awaitable"):
                await box.receive(never)
        assert await box.receive() in ("kept", b"kept")
