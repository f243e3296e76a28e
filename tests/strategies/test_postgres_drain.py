"""With `postgres`, new nodes find a draining owner even if its barnacle has already ended."""

import signal

import pytest
import trio

from barnacle_trio import open_barnacle, open_node, postgres
from tests.support.beam import COOKIE, unique
from tests.support.process import WAIT_TIMEOUT
from tests.support.programs import skip_reason

pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)

pytestmark = pytest.mark.real_time


async def test_new_node_finds_an_owner_whose_barnacle_was_in_the_signal_block(database):
    async def start_replacement():
        async with (
            open_node(unique("new"), cookie=COOKIE) as new,
            open_barnacle(postgres(database.dsn()), new) as barnacle,
        ):
            await barnacle.wait_for_nodes(1)
            async with new.lock("leader", wait=False) as is_acquired:
                return is_acquired

    async with (
        open_node(unique("old"), cookie=COOKIE) as old,
        old.drain_on_signal(2 * WAIT_TIMEOUT),
        old.lock("leader"),
    ):
        try:
            async with open_barnacle(postgres(database.dsn()), old):
                signal.raise_signal(signal.SIGTERM)
                await trio.sleep_forever()
        finally:
            with trio.fail_after(WAIT_TIMEOUT, shield=True):
                has_two_owners = await start_replacement()

    assert not has_two_owners
