"""A worker of a release and one of today's package share the keys of one `Shards`."""

from hashlib import sha256, shake_128

import pytest

from barnacle_trio.etf import encode
from tests.compatibility.node_process import TIMEOUT_SECONDS
from tests.compatibility.releases import BOTH_DIRECTIONS, COMMAND, MARKS

pytestmark = [*MARKS, pytest.mark.parametrize("versions", BOTH_DIRECTIONS, ids="-".join)]

KEYS = list(range(200))


async def wait_for_placement(*workers):
    """Wait until each key is on its worker, and return the name of each key's worker."""
    names = [worker.name for worker in workers]
    expected = [placed_on(names, key) for key in KEYS]
    for worker in workers:
        await worker.wait_for(expected, "owners", KEYS)
    return expected


def placed_on(names, key):
    """Return the worker of a key, as `docs/internals/protocol.md` defines it for all versions."""
    shard = int.from_bytes(sha256(encode(key)[1:]).digest()[:2]) % 1024

    def score(name):
        return shake_128(f"{name}\0tenants".encode()).digest(4 * shard + 4)[-4:]

    return max(sorted(names), key=score)


async def check_calls(caller, other, owners):
    own_key, other_key = owners.index(caller.name), owners.index(other.name)

    assert await caller.run("stream_owner", other_key) == [other.name]
    assert await caller.run("owner_through", caller.name, other_key) == other.name
    assert await caller.run("owner_through", other.name, own_key) == caller.name

    assert await caller.run("visit", own_key, other_key) == [caller.name, other.name]
    assert "would wait" in await caller.run("visit", own_key, other_key, own_key)

    assert await caller.run("open_keys") == {
        name: [key for key in KEYS if owners[key] == name] for name in (caller.name, other.name)
    }


async def test_keys_move_to_the_other_version_and_back(open_owner, run_version, versions):
    async def command(*arguments):
        async with run_version(versions[0], COMMAND, *arguments) as program:
            result = await program.end(None, TIMEOUT_SECONDS)
        assert result.code == 0, result

    first, second = [await open_owner(version) for version in versions]
    await first.run("connect", second.name)
    await first.run("serve")
    await wait_for_placement(first)

    await second.run("serve")
    owners = await wait_for_placement(first, second)
    await check_calls(first, second, owners)

    await command("cordon", second.name)
    assert await second.run("owners", KEYS) == [first.name] * len(KEYS)
    assert await first.run("open_keys") == {first.name: KEYS}
    assert await first.run("worker_name", second.name) == second.name
    assert await first.run("all_worker_names") == sorted([first.name, second.name])

    await command("uncordon", second.name)
    await wait_for_placement(first, second)

    await second.program.kill()
    await first.wait_for([], "peers")
    await wait_for_placement(first)
