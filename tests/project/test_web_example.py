"""Apply faults to examples/web, in real processes and with a real PostgreSQL server.

Starting a cluster is expensive, so each of the first three tests applies several faults in turn.
"""

import itertools
import os
import re
import signal
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest
import trio

from tests.blocking.programs import require_modules
from tests.lab.network import open_lan
from tests.support.cli_lab import environ
from tests.support.platforms import is_root, needs_posix
from tests.support.ports import free_port
from tests.support.postgres_server import PASSWORD, find_program
from tests.support.process import run_program, until
from tests.support.programs import require_program
from tests.support.web_service import (
    EXAMPLE,
    NAMES,
    PERIOD,
    copy_example,
    open_service,
    run_unit_test,
    running_database,
)

pytestmark = [pytest.mark.slow, needs_posix("uvicorn's graceful shutdown on SIGTERM")]

MAX_AGE = 2
SHORT_FAILURE_TIMEOUT = "FAILURE_TIMEOUT = 4\n"
NO_EXPIRY = "MAX_AGE = 1000\n"

# The limits of the README.
RESUME_TIMEOUT = PERIOD + 25
UNAVAILABLE_TIMEOUT = 6
MARGIN = 2  # for a busy machine

# A write of the item "raise-web1" or "return-web1" ends this task on that instance.
FAULTY_FOLLOW = """
import os

async def until_fault(messages):
    name = os.environ["BARNACLE_NAME"].partition("@")[0]
    async for message in messages:
        if message == row_name("prices", f"raise-{name}"):
            raise RuntimeError("a bug")
        if message == row_name("prices", f"return-{name}"):
            return
        yield message

Cache.follow = lambda self, messages, follow=Cache.follow: follow(self, until_fault(messages))
"""


@pytest.fixture(autouse=True)
def _require_packages():
    require_modules("fastapi", "uvicorn")


async def test_bad_requests_and_shutdowns_lose_no_request(tmp_path, mapper):
    async with open_service(tmp_path, settings=NO_EXPIRY, cache=FAULTY_FOLLOW) as service:
        await change_a_cached_price(service)
        await send_bad_requests(service)
        await restart_each_instance(service)
        await end_a_background_task(service, "raise")
        await end_a_background_task(service, "return")

    assert service.statuses.keys() == {200, 204}


async def test_kill_freeze_and_database_outage(tmp_path, mapper):
    async with open_service(tmp_path, settings=NO_EXPIRY + SHORT_FAILURE_TIMEOUT) as service:
        await stop_the_database(service)
        await kill_the_owner(service)
        await freeze_the_owner(service)

    assert not any(PASSWORD in program.err for program in service.programs)


@pytest.mark.needs_hosts
async def test_cuts_and_frozen_database(tmp_path):
    settings = f"MAX_AGE = {MAX_AGE}\n{SHORT_FAILURE_TIMEOUT}"
    with open_lan([*NAMES, "database"]) as lan:
        async with open_service(tmp_path, lan, settings) as service:
            await cut_the_owner_from_the_database(service, lan)
            await freeze_the_database(service)
            await cut_the_instances_from_each_other(service, lan)


async def check_job_resumes(service, instances, seconds=RESUME_TIMEOUT):
    await service.next_to_log("the prices add up", instances, seconds)


async def check_unavailable(instance):
    async def check(request, *arguments):
        assert (await request(*arguments)).status == 503

    with trio.fail_after(UNAVAILABLE_TIMEOUT + MARGIN):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check, instance.ask, "/ready")
            nursery.start_soon(check, instance.ask, "/prices/uncached")
            nursery.start_soon(check, instance.put, "refused", 1)


async def check_recovered(service):
    await check_job_resumes(service, service.instances)
    await check_prices(service)


async def check_prices(service):
    """Pause the load, and wait until each instance agrees with the database."""
    first, second, third = service.instances
    async with first.load_lock, second.load_lock, third.load_lock:
        prices = dict(await service.database.execute("SELECT item, cents FROM prices"))
        for instance in service.instances:
            await instance.until_answer("/ready", 204)
            await instance.until_answer("/total", 200, sum(prices.values()))
            for item, cents in prices.items():
                await instance.until_answer(f"/prices/{item}", 200, cents)


async def change_a_cached_price(service):
    writer, reader, _ = service.instances
    assert (await reader.ask("/prices/fig")).status == 404
    await service.database.execute("INSERT INTO prices VALUES ('fig', 1)")
    assert (await reader.ask("/prices/fig")).status == 404

    assert (await writer.put("fig", 2)).status == 204
    await reader.until_answer("/prices/fig", 200, 2)


async def send_bad_requests(service):
    instance = service.instances[0]
    for cents in (-1, 2**63, 1.5, float("nan"), None, "\ud800", [1]):
        assert (await instance.put("fig", cents)).status == 422, cents
    for item in ("%00", "%ff", "a%0A", "';--", "a" * 5000):
        assert (await instance.put(item, 1)).status == 422, item
        assert (await instance.ask(f"/prices/{item}")).status == 422, item
    assert (await instance.ask("/prices/fig", "PUT", "{")).status == 422

    await service.database.execute("ALTER TABLE prices ADD CHECK (cents::integer < 1000000)")
    for cents in (10**6, 2**31):  # a violated constraint, and a number that is out of range
        assert (await instance.put("fig", cents)).status == 422, cents
    await check_recovered(service)


async def check_orderly_exit(instance):
    result = await instance.program.end(None)
    assert "draining" in result.err
    assert "shutdown complete" in result.err


async def restart_each_instance(service):
    for cents, instance in enumerate(service.instances):
        async with instance.load_lock:
            async with service.during_write(instance, cents, statuses={204}):
                instance.program.process.terminate()
                await service.next_to_log("Shutting down", [instance])
            await check_orderly_exit(instance)
            assert not instance.count_logged("shutting down, because")
            await service.start(instance)
    await check_recovered(service)


async def end_a_background_task(service, how):
    instance, other, _ = service.instances
    async with instance.load_lock:
        async with service.during_write(instance, 7, statuses={204}):
            await other.put(f"{how}-{instance.name}", 1)
            await until(lambda: instance.count_logged("Shutting down"))
        await check_orderly_exit(instance)
        assert instance.count_logged("RuntimeError: a bug") == (how == "raise")
        await service.start(instance)
    await check_recovered(service)


async def kill_the_owner(service):
    owner = await service.owner()
    await owner.program.kill()
    await check_job_resumes(service, service.others(owner))
    await service.start(owner)
    await check_recovered(service)


async def freeze_the_owner(service):
    owner = await service.owner()
    others = service.others(owner)

    async def lock_is_released():
        return (await others[0].put("slow", 2)).status == 204

    assert (await owner.ask("/prices/missed")).status == 404
    async with service.during_write(owner, 1, statuses={503}) as continue_write:
        owner.program.freeze()
        continue_write()
        # `FAILURE_TIMEOUT` is 6 s shorter here than in the example.
        await check_job_resumes(service, others, RESUME_TIMEOUT - 6)
        await until(lock_is_released, 15)
        assert (await others[0].put("missed", 1)).status == 204
        owner.program.thaw()
    await check_recovered(service)


async def stop_the_database(service):
    restarted, running, _ = service.instances
    await service.database.execute("INSERT INTO prices VALUES ('cached', 1)")
    await running.ask("/prices/cached")

    await service.database.stop()
    await check_unavailable(running)
    assert (await running.ask("/live")).status == 204
    assert (await running.ask("/total")).status == 503
    assert (await running.ask("/prices/cached")).cents == 1

    restarted.program.process.terminate()
    await check_orderly_exit(restarted)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service.start, restarted)
        await restarted.until_answer("/ready", 503)
        await service.start_database()
    await check_recovered(service)


async def cut_the_owner_from_the_database(service, lan):
    owner = await service.owner()
    with lan.cut((owner.name, "database"), ("database", owner.name)):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check_unavailable, owner)
            await check_job_resumes(service, service.others(owner))
        assert owner.count_logged("job report failed")
    await check_recovered(service)


async def freeze_the_database(service):
    service.database.freeze()
    await check_unavailable(service.instances[0])
    service.database.thaw()
    await check_recovered(service)


async def cut_the_instances_from_each_other(service, lan):
    def all_logged_for_both_peers(text):
        return all(instance.count_logged(text) >= 2 for instance in service.instances)

    with lan.cut(*itertools.permutations(NAMES, 2)):
        await until(lambda: all_logged_for_both_peers("stopped responding"))
        await until(lambda: all(each.count_logged("are stopped") for each in service.instances))
        await trio.sleep(3 * MAX_AGE)
        await check_prices(service)  # No instance owns the job now, but all of them answer.
    await until(lambda: all_logged_for_both_peers("is up again"))
    await check_recovered(service)


@pytest.fixture
def database():
    with running_database() as server:
        yield server


TASK_THAT_FAILS = """
async def follow(self, messages):
    await anext(messages)
    raise RuntimeError("a bug")

cache.Cache.follow = follow
with TestClient(app) as client:
    client.put("/prices/fig", json={"cents": 1})
"""


async def test_failed_task_raises_from_test_client(tmp_path, database):
    result = await run_unit_test(tmp_path, database, TASK_THAT_FAILS)
    assert result.code == 1
    assert "RuntimeError: a bug" in result.err


CONNECTIONS_THAT_BREAK = """
import os, psycopg

lifespan.JOBS.clear()  # The job would replace the connections.
with TestClient(app) as client, psycopg.connect(os.environ["DATABASE_URL"]) as connection:
    client.portal.call(client.app_state["database"].pool.wait)
    connection.execute(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid != pg_backend_pid()"
    )
    assert client.get("/ready").status_code == 204
"""


async def test_broken_idle_connections_fail_no_request(tmp_path, database):
    result = await run_unit_test(tmp_path, database, CONNECTIONS_THAT_BREAK)
    assert result.code == 0, result.err


DATABASE_THAT_BECOMES_READ_ONLY = """
import os, psycopg

admin = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
with TestClient(app) as client, admin:
    client.portal.call(client.app_state["database"].pool.wait)
    admin.execute("ALTER SYSTEM SET default_transaction_read_only = on")
    admin.execute("SELECT pg_reload_conf()")
    while (status := client.put("/prices/fig", json={"cents": 1}).status_code) == 204:
        pass
    assert status == 503
"""


async def test_write_to_a_read_only_database_gets_a_503(tmp_path, database):
    result = await run_unit_test(tmp_path, database, DATABASE_THAT_BECOMES_READ_ONLY)
    assert result.code == 0, result.err


FAILURE_WITH_A_FORGED_LINE = """
from web import prices

async def compute_total(database):
    raise ValueError("bad row\\nERROR forged\\x1b[2J %s")

lifespan.JOBS.clear()
prices.compute_total = compute_total
with TestClient(app) as client:
    assert client.get("/total").status_code == 503
"""


async def test_remote_failure_is_logged_as_one_line_with_its_instance(tmp_path, database):
    result = await run_unit_test(tmp_path, database, FAILURE_WITH_A_FORGED_LINE)
    assert result.code == 0, result.err
    [line] = [line for line in result.err.splitlines() if "WARNING web.app" in line]
    assert re.search(r"RemoteError: ValueError: bad row.+forged.+ %s \(at test@127.0.0.1\)", line)
    assert line.isprintable()


FAILURES_WITH_PRIVATE_OR_RAW_TEXT = """
from barnacle_trio import Atom, RemoteError
from web.database import DatabaseUnavailable

@app.get("/erlang")
async def fail_like_an_erlang_call() -> None:
    stack = [(Atom("shop"), Atom("login"), [b"secret"], [])]
    raise RemoteError("error", Atom("undef"), stack, node="erl@127.0.0.1")

@app.get("/database")
async def fail_like_the_database() -> None:
    raise DatabaseUnavailable("refused\\nIs the server running?")

with TestClient(app) as client:
    assert client.get("/erlang").status_code == client.get("/database").status_code == 503
"""


async def test_log_of_fake_failures_has_no_arguments_or_line_breaks(tmp_path, database):
    result = await run_unit_test(tmp_path, database, FAILURES_WITH_PRIVATE_OR_RAW_TEXT)
    assert result.code == 0, result.err
    assert "undef: shop:login/1 (at erl@127.0.0.1)" in result.err
    assert "secret" not in result.err
    assert r"DatabaseUnavailable: refused\nIs the server running?" in result.err


SESSION_THAT_FREEZES_BETWEEN_QUERIES = """
import os, signal, time
from fastapi import Request

@app.get("/wait")
async def wait(request: Request) -> None:
    async with request.state.database.transaction() as connection:
        os.kill(connection.info.backend_pid, signal.SIGSTOP)
        await asyncio.sleep(100)

with TestClient(app) as client:
    started_at = time.monotonic()
    assert client.get("/wait").status_code == 503
    print(time.monotonic() - started_at)
"""


async def test_time_limit_holds_between_queries(tmp_path, database):
    result = await run_unit_test(tmp_path, database, SESSION_THAT_FREEZES_BETWEEN_QUERIES)
    assert result.code == 0, result.err
    assert float(result.out) < UNAVAILABLE_TIMEOUT + MARGIN


ADDED_TASKS = """
async def work(name, cleanup_seconds):
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(cleanup_seconds)
        print(name, "has cleaned up")

lifespan.work = work
with TestClient(app) as client:
    assert client.get("/live").status_code == 204
"""


async def test_shutdown_cancels_each_added_task_once(tmp_path, database):
    copy_example(tmp_path)
    file = tmp_path / "web/lifespan.py"
    added = 'start(work("service", 0)); jobs.append(start(work("caller", 2))); yield {'
    file.write_text(file.read_text(encoding="utf-8").replace("yield {", added), encoding="utf-8")

    result = await run_unit_test(tmp_path, database, ADDED_TASKS)
    assert result.code == 0, result.err
    assert sorted(result.out.splitlines()) == ["caller has cleaned up", "service has cleaned up"]


def test_folder_is_the_regular_package_that_the_fastapi_command_needs():
    assert find_spec("examples.web").origin is not None


def test_readme_excludes_the_psycopg_that_blocks_the_loop_during_a_cut():
    readme = (EXAMPLE / "README.md").read_text(encoding="utf-8")
    [oldest] = re.findall(r"'psycopg\[binary\]>=([\d.]+)'", readme)
    assert tuple(map(int, oldest.split("."))) >= (3, 3, 7)


@pytest.mark.skipif(is_root(), reason="the commands are for an ordinary user")
async def test_commands_of_the_readme(tmp_path):
    require_program("curl")
    folders = [Path(sys.executable).parent, Path(find_program("initdb")).parent, os.environ["PATH"]]
    env = environ(PATH=os.pathsep.join(map(str, folders)), LC_ALL="C")
    ports = {port: str(free_port()) for port in ("5544", "8001", "8002", "8003")}
    readme = (EXAMPLE / "README.md").read_text(encoding="utf-8")
    readme = re.sub("|".join(ports), lambda found: ports[found[0]], readme)
    _install, start, use, stop = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
    copy_example(tmp_path)

    async with run_program("bash", cwd=tmp_path, env=env) as shell:
        try:
            await shell.write(start)
            await shell.wait(lambda: shell.err.count("Uvicorn running") == 3, 90)
            await shell.write(f"{use}{stop}exit\n")
            result = await shell.end(None)
        finally:
            if shell.process.returncode is None:
                for child in psutil.Process(shell.process.pid).children():
                    child.kill()
            with suppress(FileNotFoundError):  # PostgreSQL has detached itself from the shell.
                pid = (tmp_path / "data/postmaster.pid").read_bytes().split()[0]
                os.kill(int(pid), signal.SIGQUIT)

    assert result.code == 0, result.err
    assert result.out.count('{"cents":300}') == 2
