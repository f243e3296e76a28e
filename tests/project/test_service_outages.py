"""Put code that raises into the services that users copy, and run them as real programs."""

import re
import shutil
import sqlite3
from contextlib import closing

import pytest

from examples.shop.orders import open_orders
from tests.support.cli_lab import environ, run_python, serving
from tests.support.page_client import ask
from tests.support.pages import block_with
from tests.support.ports import free_port
from tests.support.process import PYTHON, ROOT, run_program, until

pytestmark = [pytest.mark.real_time, pytest.mark.slow]

FAKE_DATABASE = """
import functools, sqlite3, time, trio

time_of_first_use = functools.cache(time.monotonic)

def use_database():
    if time.monotonic() < time_of_first_use() + 2:
        raise sqlite3.OperationalError("the database is restarting")
    print("the database works", flush=True)

async def fail_in_cleanup():
    try:
        print("waiting", flush=True)
        await trio.sleep_forever()
    finally:
        use_database()
"""

PEER = """
from barnacle_trio import remote

@remote(name="greet")
def greet(name: str) -> str:
    return "greeted"

@remote(name="store")
def store(reading: int) -> None:
    print("stored")
"""

SHOP = "-m examples.shop shop_1 0 orders.db"
DRAIN = "examples/drain.py"
NOMAD = "examples/nomad/main.py"
NOMAD_WORK = "sleep_forever()\n"


@pytest.fixture
async def options(tmp_path):
    """Copy the services into `tmp_path`, and return the options for running a program there."""
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    listener = block_with("python", "def record(events").text
    for name, source in {
        "sensor.py": block_with("python", "def send_readings").text,
        "listener.py": listener.replace(
            "await barnacle.wait_for_nodes(1)", "await trio.sleep_forever()"
        ),
        "peer.py": PEER,
    }.items():
        (tmp_path / name).write_text(source, encoding="utf-8")

    async with open_orders(tmp_path / "orders.db") as orders:
        await orders.accept("first", "a barnacle")

    env = environ(
        BARNACLE_NAME="my_app@127.0.0.1",
        BARNACLE_COOKIE="my_cookie",
        NOMAD_IP_erlang="127.0.0.1",
        NOMAD_PORT_erlang=str(free_port()),
    )
    return {"cwd": tmp_path, "env": env}


def insert_before(file, fragment, statement):
    """Insert a statement before the only line that contains `fragment`."""
    line = re.compile(rf"^( *).*{re.escape(fragment)}", re.MULTILINE)
    source, count = line.subn(rf"\1{statement}\n\g<0>", file.read_text(encoding="utf-8"))
    assert count == 1
    file.write_text(FAKE_DATABASE + source, encoding="utf-8")


def replace_once(file, old, new):
    source = file.read_text(encoding="utf-8")
    assert source.count(old) == 1
    file.write_text(source.replace(old, new), encoding="utf-8")


@pytest.mark.parametrize(
    ("command", "file", "fragment"),
    [
        pytest.param(DRAIN, DRAIN, "Your job goes here", id="drain.py, singleton"),
        pytest.param(DRAIN, DRAIN, "for peer in", id="drain.py, caller"),
        pytest.param(DRAIN, "peer.py", "greeted", id="drain.py, peer"),
        pytest.param(SHOP, "examples/shop/queue.py", "Your work goes here", id="shop, work"),
        pytest.param(SHOP, "examples/shop/orders.py", "fetchall", id="shop, storage"),
        pytest.param(NOMAD, NOMAD, NOMAD_WORK, id="nomad"),
        pytest.param("sensor.py", "peer.py", "stored", id="shutdown.md, peer"),
        pytest.param("listener.py", "listener.py", "if isinstance", id="shutdown.md, listener"),
    ],
)
async def test_service_outlasts_fake_database_outage(command, file, fragment, options, tmp_path):
    def has_recovered():
        assert service.process.poll() is None, service.err
        return "the database works" in service.out + peer.out

    insert_before(tmp_path / file, fragment, "use_database()")
    async with (
        serving("peer", "--name", "shop_peer@127.0.0.1", **options) as peer,
        # With `run_python`, `-m` would find the original shop instead of the copy.
        run_program(*PYTHON, *command.split(), **options) as service,
    ):
        await until(has_recovered)
        result = await service.end()

    assert result.code == 0, result
    assert "the database is restarting" in result.out + result.err
    if file == "peer.py":  # A restart of the calling task would skip the other peers.
        assert "Traceback" not in result.err


async def test_fake_database_error_in_nomad_cleanup_is_only_logged(options, tmp_path):
    insert_before(tmp_path / NOMAD, NOMAD_WORK, "await fail_in_cleanup()")
    async with run_python(NOMAD, **options) as service:
        await service.line("waiting")
        result = await service.end()

    assert result.code == 0, result
    assert "the database is restarting" in result.err


async def test_fake_database_error_in_cleanup_is_raised_after_the_shutdown(options, tmp_path):
    insert_before(tmp_path / DRAIN, "for peer in", "await fail_in_cleanup()")
    insert_before(tmp_path / DRAIN, "Close your database", "print('closing')")
    async with run_python(DRAIN, **options) as service:
        await service.line("waiting")
        result = await service.end()

    assert (result.code, result.out.splitlines()[-1]) == (1, "closing"), result
    assert "is leaving" in result.err
    assert "the database is restarting" in result.err


async def test_shop_answers_503_while_its_database_fails(tmp_path):
    port = free_port()
    file = tmp_path / "orders.db"
    async with run_python("-m", "examples.shop", "shop_1", port, file) as shop:
        await shop.line("is open")
        with closing(sqlite3.connect(file)) as database:
            database.execute("ALTER TABLE orders RENAME TO hidden")
            assert (await ask(port, "/orders/1", method="PUT", body="a crab")).status == 503
            await shop.line("no such table")

            database.execute("ALTER TABLE hidden RENAME TO orders")
            assert (await ask(port, "/orders/1", method="PUT", body="a crab")).status == 200


async def check_shop_retries_failed_order(options, error):
    """Run the copied shop, whose order fails with `error` until the file `repaired` exists."""
    folder = options["cwd"]

    async def is_processed():
        assert shop.process.poll() is None, shop.err
        return await orders.count() == {"shop_1": 1}

    async with (
        open_orders(folder / "orders.db") as orders,
        serving("peer", "--name", "shop_peer@127.0.0.1", **options),
        run_program(*PYTHON, *SHOP.split(), **options) as shop,
    ):
        assert error in await shop.line("order 1 stays open")
        (folder / "repaired").touch()
        await until(is_processed)
        result = await shop.end()

    assert result.code == 0, result


async def test_shop_retries_an_unhashable_order(options, tmp_path):
    shop = tmp_path / "examples/shop"
    replace_once(shop / "orders.py", "    item: str\n", "    item: str\n    extras: list[str]\n")
    replace_once(shop / "orders.py", "Order(*row)", "Order(*row, ['gift wrap'])")
    insert_before(shop / "queue.py", "Your work goes here", "await trio.Path('repaired').stat()")
    await check_shop_retries_failed_order(options, "FileNotFoundError")


async def test_shop_retries_an_order_after_a_timeout(options, tmp_path):
    queue = tmp_path / "examples/shop/queue.py"
    hang = "if not await trio.Path('repaired').exists(): await trio.sleep_forever()"
    replace_once(queue, "retries=RETRIES", "retries=RETRIES, timeout=1")
    insert_before(queue, "Your work goes here", hang)
    await check_shop_retries_failed_order(options, "within 1 s")
