"""The rate limiter in ``examples/shards`` gives no wrong answer, whatever its workers suffer."""

import importlib.util
import re
import shlex
import sys
from functools import partial

import pytest

from barnacle_trio import RemoteError
from barnacle_trio.testing import open_memory_nodes
from tests.support.cli_lab import command, environ
from tests.support.cluster_history import both_ways
from tests.support.postgres_server import postgres_cluster
from tests.support.process import ROOT, run_program
from tests.support.programs import skip_reason

pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)

from tests.support.limiter_lab import SCHEMA, Call, open_limiter, wrong_answers

pytestmark = pytest.mark.real_time


@pytest.fixture
async def database():
    with postgres_cluster() as server:
        await server.start()
        await server.execute(SCHEMA)
        yield server


@pytest.fixture
async def example(database, monkeypatch):
    """Yield a fresh copy of the module, because a pool can be opened only once."""
    monkeypatch.setenv("DATABASE_URL", database.dsn())
    spec = importlib.util.find_spec("examples.shards.limiter")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    async with module.lifespan():
        yield module


@pytest.fixture
async def owners(example, nursery):
    """Yield two functions that count a request, on two workers that each own all keys."""

    async def count(node):
        return example.LIMIT - (await node.run(example.hit, "acme")).remaining

    async with open_memory_nodes("old@memory", "new@memory") as nodes:
        for node in nodes:
            await nursery.start(node.serve, example.counters, example.hit)
        yield [partial(count, node) for node in nodes]


@pytest.mark.slow
async def test_stale_owner_cannot_write_until_it_has_loaded_the_row_again(owners, database):
    old, new = owners
    assert [await old(), await new(), await new()] == [1, 2, 3]
    with pytest.raises(RemoteError, match="another worker has claimed 'acme'"):
        await old()
    assert await database.execute("SELECT used FROM usage") == [(3,)]
    assert await old() == 4


@pytest.mark.slow
async def test_count_continues_after_a_restart_of_the_database(example, owners, database):
    count, _other = owners
    assert await count() == 1
    await database.stop()
    await database.start()
    example.pool.timeout = 30  # The machine may be busy.
    assert await count() == 2


@pytest.mark.slow
async def test_walkthrough(database):
    readme = (ROOT / "examples/shards/README.md").read_text()
    serve = shlex.split(re.search(r"^barnacle (.*)", readme, re.MULTILINE)[1])
    script = re.search(r"```py\n(.*?)```", readme, re.DOTALL)[1]
    env = environ(DATABASE_URL=database.dsn())

    async def call():
        async with run_program(sys.executable, "-c", script, env=env) as caller:
            return (await caller.end(None)).out

    for remaining in (99, 98):  # The end of the block kills the worker.
        async with run_program(*command(*serve), env=env) as worker:
            await worker.line(" serves ")
            output = await call()
            assert f"Decision(allowed=True, remaining={remaining}," in output
            assert "['acme']" in output


def answer(at, remaining, *, resets_at=60, allowed=True):
    result = {"allowed": allowed, "remaining": remaining, "resets_at": resets_at}
    return Call("acme", at, at + 0.5, result)


@pytest.mark.parametrize(
    ("second", "problem"),
    [
        (answer(1, 99), "lost a count"),
        (answer(-1, 98), "went back"),
        (answer(1, 97), "was charged 3"),
        (answer(1, 0, allowed=False), "was charged 100"),
        (answer(1, 99, resets_at=61), "new window"),
        (Call(None, 1, 2, {"a": ["acme"], "b": ["acme"]}), "two workers"),
    ],
)
def test_witness_finds_each_kind_of_wrong_answer(second, problem):
    [found] = wrong_answers([answer(0, 99), second])
    assert problem in found


@pytest.mark.slow
@pytest.mark.needs_hosts
async def test_scaling_deployment_and_cordon_fail_no_call():
    async with open_limiter("abcd") as limiter:
        await limiter.start("ef")
        await limiter.settle_on("abcdef")
        for host in "abc":
            await limiter.stop(host)
        await limiter.settle_on("def")

        for old, new in zip("def", "abc", strict=True):
            await limiter.start(new)
            await limiter.stop(old)
        await limiter.settle_on("abc")

        await limiter.run_command("cordon", "a")
        await limiter.settle_on("bc")
        await limiter.run_command("uncordon", "a")
        await limiter.settle_on("abc")
        calls = await limiter.finish()

    assert [call for call in calls if call.error] == []
    assert [*wrong_answers(calls)] == []
    assert any(call.tenant and not call.result["allowed"] for call in calls)


@pytest.mark.slow
@pytest.mark.needs_hosts
async def test_kill_freeze_and_cut_cause_no_wrong_answer():
    async with open_limiter("abcd") as limiter:
        await limiter.workers["d"].kill()
        await limiter.settle_on("abc")

        limiter.workers["a"].freeze()
        await limiter.settle_on("bc")
        limiter.workers["a"].thaw()
        await limiter.settle_on("abc")

        # The callers and the database still reach the worker, so it could do harm.
        with limiter.lan.cut(*both_ways("b", "ac")):
            await limiter.settle_on("ac")
        await limiter.settle_on("abc")
        calls = await limiter.finish()

    assert [*wrong_answers(calls)] == []
