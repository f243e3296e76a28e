"""`barnacle serve` with real Django and a real PostgreSQL server."""

import json
import re
import sys

import pytest
import trio

from barnacle_trio import remote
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


SLOTS = 4
BURSTS = f"""
import gc, threading
from barnacle_trio import remote
from django.core.cache import cache, caches
from django.db import connection

gc.disable()  # A full collection is rare in a large program, and would close leaked connections.
cache.get("used-at-import")
all_running = threading.Barrier({SLOTS})
backends = []

@remote(name="use_connections", max_concurrent={SLOTS})
def use_connections() -> tuple[int, int]:
    all_running.wait()
    backends.append(caches["default"])
    all_running.wait()
    connection.ensure_connection()
    return threading.get_native_id(), id(caches["default"])
"""


@remote(name="use_connections")
def use_connections() -> tuple[int, int]:
    """Return the ids of the call's thread and of its cache backend."""


async def test_bursts_hold_no_more_connections_than_threads(server, caller, tmp_path):
    async def burst():
        async def call():
            results.append(await caller.run(use_connections.options(node=worker.name)))

        results = []
        async with trio.open_nursery() as nursery:
            for _ in range(SLOTS):
                nursery.start_soon(call)
        return map(set, zip(*results, strict=True))

    async def connections():
        query = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'bursts'"
        return len(await server.execute(query))

    async def are_closed():
        return await connections() == 0

    (tmp_path / "shop.py").write_text(BURSTS)
    await server.ensure_running()
    env = environ(DJANGO_SETTINGS_MODULE=f"{SITE}.settings", CONN_MAX_AGE="600", PGAPPNAME="bursts")
    async with serving("shop", env=env, cwd=tmp_path) as worker:
        threads, backends = await burst()
        assert await connections() == len(threads) == len(backends) == SLOTS

        await until(are_closed, 60)  # Idle threads end after 10 s.
        new_threads, new_backends = await burst()
        assert await connections() == len(new_threads - threads) == SLOTS
        assert new_backends == backends
        assert worker.err == ""


INHERITED_CACHE = """
import contextvars
from django.conf import settings
from django.core.cache import cache, caches
from barnacle_trio.cli._django import fresh_connections

settings.configure()
cache.key_prefix = "shop"
at_import = caches["default"]

def call():
    with fresh_connections():
        print(cache.key_prefix, caches["default"] is at_import)

contextvars.copy_context().run(call)
"""


async def test_call_gets_its_own_cache_with_the_prefix_of_the_import():
    require_modules("django")
    result = await trio.run_process([sys.executable, "-c", INHERITED_CACHE], capture_stdout=True)
    assert result.stdout.decode().split() == ["shop", "False"]


TENANTS = """
import contextvars
from django.conf import settings
from django.core.cache import cache
from barnacle_trio.cli._django import fresh_connections

settings.configure()
cache.key_prefix = "shop"

def call(tenant):
    with fresh_connections():
        print(cache.key_prefix, cache.version)
        cache.key_prefix, cache.version = tenant, 7

for tenant in ("first", "second"):
    contextvars.copy_context().run(call, tenant)
"""


async def test_cache_attributes_of_a_call_do_not_reach_the_next():
    require_modules("django")
    result = await trio.run_process([sys.executable, "-c", TENANTS], capture_stdout=True)
    assert result.stdout.decode().splitlines() == ["shop 1", "shop 1"]


PREFIXES = """
from barnacle_trio import remote
from django.core.cache import cache, caches

cache.key_prefix = "shop"

def swap(alias: str) -> str:
    prefix, caches[alias].key_prefix = caches[alias].key_prefix, "tenant"
    return prefix

@remote
def in_thread(alias: str) -> str:
    return swap(alias)

@remote
async def in_loop(alias: str) -> str:
    return swap(alias)
"""


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
async def test_calls_start_with_the_cache_prefix_of_the_import(loop, tmp_path):
    require_modules("django")
    memory = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "KEY_PREFIX": "site"}
    caches = {"broken": {"BACKEND": "missing.Cache"}, "default": memory, "unused": memory}
    (tmp_path / "settings.py").write_text(f"CACHES = {caches}")
    (tmp_path / "shop.py").write_text(PREFIXES)
    env = environ(DJANGO_SETTINGS_MODULE="settings")
    async with serving("shop", "--loop", loop, env=env, cwd=tmp_path):
        assert json.loads(await output("call", "in_loop", "default")) == "shop"
        for _ in range(2):
            assert json.loads(await output("call", "in_thread", "default")) == "shop"
            assert json.loads(await output("call", "in_loop", "unused")) == "site"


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
        for _ in range(2):
            assert "All async calls share that" in (await barnacle("call", "in_loop")).err


async def test_variable_of_django_allows_queries_in_the_loop(server, tmp_path):
    (tmp_path / "shop.py").write_text(OWN_SETUP)
    await server.ensure_running()
    env = environ(CONN_MAX_AGE="0", DJANGO_ALLOW_ASYNC_UNSAFE="1")
    async with serving("shop", env=env, cwd=tmp_path):
        assert await output("call", "in_loop") == "null\n"


LIFESPAN_WITH_QUERY = f"""{OWN_SETUP}
from contextlib import asynccontextmanager

@asynccontextmanager
async def lifespan():
    yield
    await in_loop()
    print("cleaned up")
"""


async def test_lifespan_may_query_in_the_loop(server, tmp_path):
    (tmp_path / "shop.py").write_text(LIFESPAN_WITH_QUERY)
    await server.ensure_running()
    options = ("--lifespan", "shop:lifespan")
    async with serving("shop", *options, env=environ(CONN_MAX_AGE="0"), cwd=tmp_path) as worker:
        result = await worker.end()
    assert result.code == 0, result
    assert "cleaned up" in result.out


WITH_SENTRY = f"""{OWN_SETUP}
import logging, warnings
warnings.simplefilter("ignore")  # sentry-sdk 2 imports eventlet, which warns.
import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

def print_and_drop(event, hint):
    print("event:", hint["log_record"].getMessage())

sentry_sdk.init(
    "http://key@127.0.0.1/1",
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
    before_send=print_and_drop,
)

class Order:
    def __repr__(self):  # Like that of a model which follows a foreign key.
        connection.cursor().execute("SELECT 1")
        return "order"

@remote(name="ship")
def ship() -> None:
    order = Order()
    raise ValueError("no address")

@remote
async def ship_in_loop() -> None:
    order = Order()
    repr(order)
"""


async def test_query_for_a_sentry_event_is_not_blamed_on_a_function(server, tmp_path):
    require_modules("sentry_sdk")
    (tmp_path / "shop.py").write_text(WITH_SENTRY)
    await server.ensure_running()
    async with serving("shop", env=environ(CONN_MAX_AGE="600"), cwd=tmp_path) as worker:
        assert "no address" in (await barnacle("call", "ship")).err
        assert "All async calls" not in worker.err
        assert "All async calls" in (await barnacle("call", "ship_in_loop")).err
        result = await worker.end()
    assert len(re.findall("event: .*a call failed", result.out)) == 2


DJANGO_WARNING = f"""{OWN_SETUP}
import logging

@remote
def warn() -> None:
    logging.getLogger("django.db").warning("slow query")
"""


async def test_muted_console_handler_of_django_hides_no_warning(server, tmp_path):
    (tmp_path / "shop.py").write_text(DJANGO_WARNING)
    async with serving("shop", env=environ(CONN_MAX_AGE="0"), cwd=tmp_path) as worker:
        await output("call", "warn")
        assert (await worker.end()).err.count("slow query") == 1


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


async def test_process_without_django_reports_djangos_own_error(server, tmp_path):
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
    assert "AppRegistryNotReady: Apps aren't loaded yet." in result.out, result
