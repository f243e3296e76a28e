"""`barnacle serve` and `barnacle call` with shards."""

import json
import sys
from types import ModuleType

import pytest

from barnacle_trio import ConfigurationError
from barnacle_trio.cli._modules import load_functions, load_states
from tests.cli import sharded
from tests.support.cli_lab import output, serving

MODULE = sharded.__name__


def states_of(*targets):
    return [id(state) for state in load_states(targets, load_functions(targets))]


@pytest.mark.parametrize("target", [MODULE, f"{MODULE}:visit", f"{MODULE}:visits"])
def test_state_is_served_with_its_module_or_its_function(target):
    assert states_of(target) == [id(sharded.visits)]


def test_two_states_of_the_same_shards_need_a_choice(monkeypatch):
    other = ModuleType("other_state")
    other.visits = sharded.TENANTS.implement(sharded.open_visits)
    monkeypatch.setitem(sys.modules, other.__name__, other)

    with pytest.raises(ConfigurationError, match="several implementations of the shards 'cli"):
        states_of(MODULE, "other_state")
    assert states_of(f"{MODULE}:visit", "other_state") == [id(other.visits)]


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
async def test_lifespan_can_yield_a_state(caller, loop):
    async with serving(MODULE, "--lifespan", f"{MODULE}:lifespan", "--loop", loop) as worker:
        await caller.connect(worker.name)
        result = await caller.run(sharded.visit, "acme", "ann")
        assert result == (worker.process.pid, ["pool for acme"])
        assert (await worker.end()).code == 0


@pytest.mark.slow
async def test_call_may_ask_any_worker(caller):
    async with serving(MODULE) as first, serving(MODULE) as second:
        for worker in (first, second):
            await caller.connect(worker.name)
        pids = set()
        while len(pids) < 2:  # Until the workers have divided the shards.
            pids = {(await caller.run(sharded.visit, f"key {n}", ""))[0] for n in range(40)}

        # The key is a string, although it looks like a number.
        for worker in (first, second):
            answer = await output("call", "visit", "7", "ann", "--node", worker.name)
        assert json.loads(answer)[1] == ["opened 7", "ann", "ann"]
        for worker in (first, second):
            lines = await output("call", "replay", "tenant=7", "--node", worker.name)
            assert lines.splitlines() == ['"opened 7"', '"ann"', '"ann"']
