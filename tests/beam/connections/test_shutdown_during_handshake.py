"""A peer closes the connection without a word both for a wrong cookie and when it shuts down."""

import pytest
import trio

from barnacle_trio import CookieRejected, PeerUnreachable, open_node
from barnacle_trio._beam.connections import accept
from tests.support.beam import COOKIE, unique
from tests.support.tls_lab import Lab


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
async def test_drain_is_not_a_wrong_cookie(secure, tmp_path, monkeypatch):
    tls = Lab(tmp_path).options() if secure else None
    accept_handshake = accept.accept_handshake

    async def drain_before_acknowledging(_peer):
        nursery.start_soon(worker.drain)
        await trio.sleep_forever()

    async def accept_and_drain(*args, confirm):
        return await accept_handshake(*args, confirm=drain_before_acknowledging)

    monkeypatch.setattr(accept, "accept_handshake", accept_and_drain)

    async with (
        open_node(unique("caller"), cookie=COOKIE, tls=tls) as caller,
        open_node(unique("worker"), cookie=COOKIE, tls=tls) as worker,
        trio.open_nursery() as nursery,
    ):
        with pytest.raises(PeerUnreachable, match="shut down during the handshake"):
            await caller.connect(worker.name)


async def test_running_peer_rejects_cookie():
    async with (
        open_node(unique("caller"), cookie=COOKIE) as caller,
        open_node(unique("worker"), cookie="another cookie") as worker,
    ):
        with pytest.raises(CookieRejected):
            await caller.connect(worker.name)
