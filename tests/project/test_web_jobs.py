"""The periodic jobs of examples/web, with a real PostgreSQL server."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import pytest

from barnacle_trio import Atom
from barnacle_trio.testing import MemoryNetwork
from tests.aio.loops import in_loop
from tests.support.web_service import import_module, run_unit_test, running_database

pytestmark = pytest.mark.slow

A, B = "web1@127.0.0.1", "web2@127.0.0.1"
LONG_PERIOD = 10**10  # It does not end during a test.


@pytest.fixture
def database():
    with running_database() as server:
        yield server


@asynccontextmanager
async def open_two_owners(server):
    """Yield two nodes that are not connected, and a function that starts the job on a node."""
    database = import_module("database").Database(server.dsn())
    network = MemoryNetwork()
    started = []

    def start(node, job):
        work = import_module("jobs").run_job(node, database, "report", LONG_PERIOD, job)
        started.append(tasks.create_task(work))
        return started[-1]

    async with (
        database.pool,
        network.open_node(A, member=True) as a,
        network.open_node(B, member=True) as b,
        asyncio.TaskGroup() as tasks,
    ):
        yield a, b, start
        for task in started:
            task.cancel()


async def until(condition):
    while not condition():  # noqa: ASYNC110 - `in_loop` limits this wait
        await asyncio.sleep(0.01)


@in_loop
async def test_run_continues_when_a_second_owner_takes_the_singleton(database, caplog):
    began, finished = [], []
    may_finish = asyncio.Event()

    async def job(node, *_arguments):
        began.append(node.name)
        await may_finish.wait()
        finished.append(node.name)

    async with open_two_owners(database) as (a, b, start):
        start(a, partial(job, a))
        await until(lambda: began)
        with database.connect() as admin:  # Either node may lose, so each gets a run.
            admin.execute("TRUNCATE job_runs")
        start(b, partial(job, b))
        await until(lambda: len(began) == 2)

        await a.connect(B)
        await until(lambda: "was cancelled here" in caplog.text)
        may_finish.set()
        await asyncio.sleep(0.1)

    assert sorted(finished) == began == [A, B]


@in_loop
async def test_shutdown_keeps_the_singleton_until_the_cleanup_has_ended(database, caplog):
    began = asyncio.Event()
    owners_during_cleanup = []

    async def job(*_arguments):
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)
            owners_during_cleanup.append(await a.whereis_name(Atom("report")))

    async with open_two_owners(database) as (a, _b, start):
        task = start(a, job)
        await began.wait()
        owner = await a.whereis_name(Atom("report"))
        task.cancel()
        await asyncio.wait([task])

    assert owners_during_cleanup == [owner] != [None]
    assert "job report was interrupted" in caplog.text


RUN_THAT_HAS_LOST_ITS_SINGLETON = """
from barnacle_trio import Atom

began = threading.Event()

async def job(database, cache):
    try:
        began.set()
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.3)
        async with cache.changing("prices", "fig"):
            pass
        print("cleaned up")

async def lose_the_singleton(node):
    owner = await node.whereis_name(Atom("daily"))
    await node.unregister_name(Atom("daily"))
    while await node.whereis_name(Atom("daily")) in (None, owner):
        await asyncio.sleep(0.01)

lifespan.JOBS = [("daily", 10**10, job)]
with TestClient(app) as client:
    assert began.wait(30)
    client.portal.call(lose_the_singleton, client.app_state["node"])
    print("shutting down")
"""


async def test_shutdown_logs_an_interrupted_run_and_lets_it_use_the_node(tmp_path, database):
    result = await run_unit_test(tmp_path, database, RUN_THAT_HAS_LOST_ITS_SINGLETON)
    assert (result.code, result.out) == (0, "shutting down\ncleaned up\n"), result.err
    assert result.err.index("job daily was interrupted") < result.err.index("draining")


CLEANUP_THAT_OUTLASTS_THE_WAIT = """
import sys

began = threading.Event()

async def job(database, cache):
    try:
        began.set()
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(3)
        async with cache.changing("prices", "fig"):
            pass
        print("cleaned up", file=sys.stderr)

lifespan.JOBS = [("daily", 10**10, job)]
with TestClient(app):
    assert began.wait(30)
"""


async def test_drain_starts_during_a_slow_cleanup_and_waits_for_it(tmp_path, database):
    result = await run_unit_test(tmp_path, database, CLEANUP_THAT_OUTLASTS_THE_WAIT)
    assert result.code == 0, result.err
    assert result.err.index("draining") < result.err.index("cleaned up")


JOB_THAT_CHANGES_A_PRICE = """
from web import prices

is_cached, has_written = asyncio.Event(), threading.Event()

async def job(database, cache):
    await is_cached.wait()
    async with cache.changing("prices", "fig"):
        await prices.write(database, "fig", 300)
    has_written.set()

lifespan.JOBS = [("daily", 10**10, job)]
with TestClient(app) as client:
    assert client.get("/prices/fig").status_code == 404
    client.portal.call(is_cached.set)
    assert has_written.wait(30)
    assert client.get("/prices/fig").json() == {"cents": 300}
"""


async def test_job_can_invalidate_the_cache(tmp_path, database):
    result = await run_unit_test(tmp_path, database, JOB_THAT_CHANGES_A_PRICE)
    assert result.code == 0, result.err


FAULTY_JOB = """
last_run_started = threading.Event()

async def fail():
    raise RuntimeError("a bug")

async def fail_in_cleanup():
    last_run_started.set()
    try:
        await asyncio.sleep(100)
    finally:
        raise OSError("the cleanup failed")

runs = [fail, asyncio.Event().wait, fail_in_cleanup]
lifespan.JOBS = [("faulty", 2, lambda database, cache: runs.pop(0)())]
with TestClient(app) as client:
    last_run_started.wait()
    assert client.get("/total").json() == {"cents": 0}
"""


async def test_faulty_job_prevents_neither_later_runs_nor_the_shutdown(tmp_path, database):
    result = await run_unit_test(tmp_path, database, FAULTY_JOB)
    assert result.code == 0, result.err
    assert "RuntimeError: a bug" in result.err
    assert "job faulty failed, or took longer than 2 s" in result.err


async def test_jobs_with_the_same_name_are_refused(tmp_path, database):
    source = "lifespan.JOBS *= 2\nwith TestClient(app): pass"
    result = await run_unit_test(tmp_path, database, source)
    assert "ValueError: two of the JOBS have the same name" in result.err


@pytest.mark.parametrize(
    "error",
    [SystemExit(2), BaseExceptionGroup("", [SystemExit(2)]), asyncio.CancelledError()],
    ids=lambda error: type(error).__name__,
)
@in_loop
async def test_run_that_exits_does_not_end_the_job(error, database, caplog):
    async def job(*_arguments):
        raise error

    async with open_two_owners(database) as (a, _b, start):
        task = start(a, job)
        await until(lambda: "job report failed" in caplog.text)
        await asyncio.sleep(0.1)
        assert not task.done()
