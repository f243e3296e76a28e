"""`barnacle serve` with real Django and a real PostgreSQL server."""

import sys

import pytest

from tests.blocking.programs import require_modules
from tests.support.cli_lab import barnacle, environ, output, serving
from tests.support.pages import blocks
from tests.support.process import ROOT, run_program, until

pytestmark = pytest.mark.slow

SITE = "tests.cli.django_site"
FUNCTIONS = ("in_thread", "in_process", "stream_in_thread", "stream_in_process")


@pytest.fixture(scope="module")
def server():
    from tests.support.postgres_server import postgres_cluster

    require_modules("django")
    with postgres_cluster() as server, server.in_environment():
        yield server


def serve_site(max_age, *flags):
    env = environ(DJANGO_SETTINGS_MODULE=f"{SITE}.settings", CONN_MAX_AGE=str(max_age))
    return serving(f"{SITE}.tasks", *flags, env=env)


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
async def test_dropped_connection_is_replaced(server, loop):
    await server.ensure_running()
    async with serve_site(600, "--loop", loop):
        for function in FUNCTIONS:
            backend = int(await output("call", function))
            await server.execute("SELECT pg_terminate_backend(%s, 10000)", backend)
            assert int(await output("call", function)) != backend


async def test_connection_is_closed_after_each_call(server):
    async def is_closed():
        return not await server.execute("SELECT 1 FROM pg_stat_activity WHERE pid = %s", backend)

    await server.ensure_running()
    async with serve_site(0):
        for function in FUNCTIONS:
            backend = int(await output("call", function))
            await until(is_closed, 5)  # An idle thread exits after 10 s, which would close it too.


async def test_documented_decorator(server, tmp_path):
    [block] = [block for block in blocks("py") if "def fresh_connections" in block.text]
    script = tmp_path / "worker.py"
    script.write_text(f"""import django; django.setup()
{block.text}
from barnacle_trio.testing import open_client

with open_client(count_tables) as client:
    print(client.run(count_tables), flush=True)
    input()
    print(client.run(count_tables))
""")
    await server.ensure_running()
    variables = {"DJANGO_SETTINGS_MODULE": f"{SITE}.settings", "CONN_MAX_AGE": "600"}
    async with run_program(sys.executable, script, PYTHONPATH=str(ROOT), **variables) as program:
        await program.line()
        await server.ensure_running("max_connections=29")  # This restarts the server.
        await program.write("\n")
        assert (await program.end(None)).out == "0\n0\n"


OWN_SETUP = f"""
import os, django
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "{SITE}.settings")
django.setup()

from barnacle_trio import remote
from django.db import connection

@remote
def was_open() -> bool:
    result = connection.connection is not None
    connection.ensure_connection()
    return result

@remote
async def in_loop() -> None:
    connection.cursor().execute("SELECT 1")
"""


@pytest.mark.parametrize("at_import", ["", "connection.ensure_connection()"])
async def test_module_sets_django_up_and_uses_it_in_the_loop(server, tmp_path, at_import):
    (tmp_path / "shop.py").write_text(OWN_SETUP + at_import)
    await server.ensure_running()
    async with serving("shop", env=environ(CONN_MAX_AGE="0"), cwd=tmp_path) as worker:
        assert [await output("call", "was_open") for _ in range(2)] == ["false\n"] * 2
        assert worker.err == ""
        await output("call", "in_loop")
        await output("call", "in_loop")
        assert (await worker.end()).err.count("All async calls share that connection") == 1


SQUARE = """
from barnacle_trio import remote

@remote(in_process=True)
def square(x: int) -> int:
    return x * x
"""


@pytest.mark.parametrize(
    "line", ["settings.configure()", "os.environ['DJANGO_SETTINGS_MODULE'] = 'no_settings'"]
)
async def test_function_without_django_does_not_need_its_settings(tmp_path, line):
    require_modules("django")
    (tmp_path / "numbers_app.py").write_text(SQUARE)
    (tmp_path / "shop.py").write_text(
        f"import os\nfrom django.conf import settings\nfrom numbers_app import square\n{line}"
    )
    async with serving("shop:square", cwd=tmp_path):
        assert await output("call", "square", "3") == "9\n"


async def test_missing_settings():
    require_modules("django")
    result = await barnacle("serve", "app", env=environ(DJANGO_SETTINGS_MODULE="no_settings"))
    assert result.code == 1
    assert "cannot set Django up, as DJANGO_SETTINGS_MODULE requests" in result.err


async def test_other_workers_get_advice(server, tmp_path):
    script = tmp_path / "worker.py"
    script.write_text(f"""
import django
from barnacle_trio import RemoteError
from barnacle_trio.testing import open_client

if __name__ == "__main__":
    django.setup()
    from {SITE} import tasks

    with open_client(tasks.in_process) as client:
        try:
            client.run(tasks.in_process)
        except RemoteError as error:
            print(error)
""")
    variables = {"DJANGO_SETTINGS_MODULE": f"{SITE}.settings", "CONN_MAX_AGE": "0"}
    async with run_program(sys.executable, script, PYTHONPATH=str(ROOT), **variables) as program:
        result = await program.end(None)
    assert result.out.count("Django is not set up in this worker process") == 1, result
