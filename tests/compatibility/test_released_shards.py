"""A worker of a release and one of today's package share the keys of one `Shards`."""

import json
from hashlib import sha256, shake_128
from itertools import count

import pytest
import trio

from barnacle_trio.etf import encode
from tests.compatibility.node_process import TIMEOUT_SECONDS
from tests.compatibility.releases import BOTH_DIRECTIONS, COMMAND, MARKS, RELEASES, TODAY

pytestmark = MARKS
in_both_directions = pytest.mark.parametrize("versions", BOTH_DIRECTIONS, ids="-".join)

KEYS = list(range(200))


async def wait_for_placement(*workers):
    """Wait until each key is on its worker, and return the name of each key's worker."""
    names = [worker.name for worker in workers]
    expected = [placed_on(names, key) for key in KEYS]
    for worker in workers:
        await worker.wait_for(expected, "owners", KEYS)
    return expected


def shard_of(key):
    return int.from_bytes(sha256(encode(key)[1:]).digest()[:2]) % 1024


def placed_on(names, key):
    """Return the worker of a key, as `docs/internals/protocol.md` defines it for all versions."""
    shard = shard_of(key)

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


@in_both_directions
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


@in_both_directions
async def test_calls_wait_for_a_busy_key(open_owner, run_version, versions):
    """Today's nodes tell each other why calls wait, and a release must ignore that."""

    async def command(*arguments):
        async with run_version(versions[1], COMMAND, *arguments, worker.name) as program:
            result = await program.end(None, TIMEOUT_SECONDS)
        assert result.code in (0, 3), result  # A long wait is a problem.
        assert not result.err
        return result.out

    async def count_waiting():
        table = json.loads(await command("functions", "--json"))
        return sum(row["waiting"] for row in table["functions"])

    worker, caller = await open_owner(versions[0]), await open_owner(versions[1], "hidden")
    await caller.run("connect", worker.name)
    await worker.run("serve")
    await worker.run("start_holding", 0)
    await worker.run("wait_until_holding")

    # The first call waits at the worker, and the others behind it at the caller.
    for _ in range(3):
        await caller.run("start_holding", 0)
    with trio.fail_after(TIMEOUT_SECONDS):
        while await count_waiting() < 2:
            pass
    assert "tenants: 1024 owned here" in await command("status")

    await worker.run("end_holding")
    await caller.wait_for([worker.name] * 3, "hold_results")


@pytest.mark.parametrize("release", RELEASES)
async def test_release_calls_a_shard_whose_move_waits_for_a_long_call(open_owner, release):
    first, second = await open_owner(TODAY), await open_owner(TODAY)
    caller = await open_owner(release, "hidden")
    for node, peer in (first, second), (caller, first), (caller, second):
        await node.run("connect", peer.name)
    await first.run("serve")

    moving = (key for key in count() if placed_on([first.name, second.name], key) == second.name)
    key = next(moving)
    other = next(other for other in moving if shard_of(other) != shard_of(key))
    neighbour = next(other for other in moving if shard_of(other) == shard_of(key))
    await caller.run("start_holding", key)
    await first.run("wait_until_holding")

    await second.run("serve")
    await caller.wait_for([second.name], "owners", [other])
    assert await caller.run("owners", [neighbour]) == [first.name]

    await first.run("end_holding")
    await caller.wait_for([first.name], "hold_results")
    await caller.wait_for([second.name] * 2, "owners", [key, neighbour])


@in_both_directions
async def test_calls_for_one_key_keep_their_order(open_owner, versions):
    """Today's nodes send such calls in convoys, which a release does not know."""
    worker, caller = await open_owner(versions[0]), await open_owner(versions[1], "hidden")
    await caller.run("connect", worker.name)
    await worker.run("serve")
    assert await caller.run("owners", [0]) == [worker.name]
    assert await caller.run("count_in_two_functions", 0, 200) == list(range(1, 201))
