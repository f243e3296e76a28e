"""Run a copy of examples/web in real processes, and compare its answers with its database."""

import importlib
import itertools
import json
import math
import re
import shutil
import socket
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from runpy import run_path

import trio

from tests.blocking.programs import require_modules
from tests.support.cli_lab import environ
from tests.support.ports import free_port
from tests.support.postgres_server import postgres_cluster
from tests.support.process import ROOT, WAIT_TIMEOUT, run_program, until
from tests.support.programs import require_libpq

EXAMPLE = ROOT / "examples/web"
NAMES = ["web1", "web2", "web3"]
PERIOD = 2
DOCUMENTED_MAX_AGE = 30

# Each write is recorded. A write of the item "slow" waits for `Service.during_write`.
HISTORY = """
CREATE TABLE history (item text, cents bigint);
CREATE FUNCTION record_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO history VALUES (NEW.item, NEW.cents);
    PERFORM pg_advisory_xact_lock_shared(1), pg_sleep(0.5) WHERE NEW.item = 'slow';
    RETURN NEW;
END $$;
CREATE TRIGGER record_write AFTER INSERT OR UPDATE ON prices
    FOR EACH ROW EXECUTE FUNCTION record_write();
"""

# A run waits for the database long enough for a fault to interrupt it.
SLOW_REPORT = """
async def report(database, *arguments, report=report):
    async with database.transaction() as connection:
        await connection.execute("SELECT pg_sleep(0.3)")
    await report(database, *arguments)
"""


def copy_example(folder, source=EXAMPLE, **additions):
    """Copy the example into `folder`, and append code to the modules that are named."""
    shutil.copytree(source, folder / "web", ignore=shutil.ignore_patterns("__pycache__"))
    for module, code in additions.items():
        with (folder / "web" / f"{module}.py").open("a", encoding="utf-8") as file:
            file.write(code)


def import_module(name):
    """Import a module of the example, or skip the test if psycopg cannot be imported."""
    require_libpq()
    return importlib.import_module(f"examples.web.{name}")


@contextmanager
def running_database():
    """Yield a PostgreSQL server with the example's schema. Use this outside an event loop."""
    with postgres_cluster() as server:
        trio.run(server.start)
        trio.run(server.execute, (EXAMPLE / "schema.sql").read_text(encoding="utf-8"))
        yield server


UNIT_TEST_IMPORTS = """
import asyncio, threading
from fastapi.testclient import TestClient
from web import cache, lifespan
from web.app import app
"""


async def run_unit_test(folder, database, source):
    """Run `source` beside a copy of the example, which is made unless `folder` has one."""
    require_modules("fastapi")
    if not (folder / "web").exists():
        copy_example(folder)
    env = environ(DATABASE_URL=database.dsn(), BARNACLE_NAME="test@127.0.0.1")
    command = (sys.executable, "-c", UNIT_TEST_IMPORTS + source)
    async with run_program(*command, cwd=folder, env=env) as program:
        return await program.end(None, 60)


@dataclass
class Answer:
    asked_at: float
    status: int | None = None
    """None if the connection failed."""
    cents: int | None = None


class Instance:
    """One instance, on a simulated host or on loopback. `program` is its current process."""

    def __init__(self, name, host):
        self.name = name
        self.host = host
        self.node_name = f"{name}@{host.address if host else '127.0.0.1'}"
        self.port = free_port()
        self.program = None
        self.load_lock = trio.Lock()
        """Hold this lock to take the instance out of the load balancer."""

    async def ask(self, path, method="GET", body=""):
        answer = Answer(time.time())
        headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        sock = trio.socket.from_stdlib_socket(self.host.socket() if self.host else socket.socket())
        with sock, trio.fail_after(WAIT_TIMEOUT), suppress(OSError, trio.BrokenResourceError):
            await sock.connect(("127.0.0.1", self.port))
            stream = trio.SocketStream(sock)
            await stream.send_all(f"{method} {path} HTTP/1.0\r\n{headers}\r\n{body}".encode())
            head, _, content = b"".join([data async for data in stream]).partition(b"\r\n\r\n")
            if content or b" 204 " in head:  # A kill can separate the head from the content.
                answer.status = int(head.split()[1])
            if answer.status == 200:
                answer.cents = json.loads(content)["cents"]
        return answer

    async def put(self, item, cents):
        return await self.ask(f"/prices/{item}", "PUT", json.dumps({"cents": cents}))

    async def until_answer(self, path, status, cents=None):
        async def matches():
            answer = await self.ask(path)
            return (answer.status, answer.cents) == (status, cents)

        await until(matches)

    def count_logged(self, text):
        return self.program.err.count(text)


class Service:
    """Three instances and their database. Use `open_service` to create one."""

    def __init__(self, folder, database, hosts, stack):
        self.database = database
        self.instances = [Instance(name, hosts.get(name)) for name in NAMES]
        self.programs = []
        self.statuses = Counter()
        """The statuses of all requests of the load."""
        self._folder = folder
        self._database_host = hosts.get("database")
        self._stack = stack
        self._reads = []
        self._confirmed_writes = set()

    def others(self, instance):
        return [other for other in self.instances if other is not instance]

    async def start_database(self):
        settings = ["track_commit_timestamp=on", "max_connections=60"]
        await self.database.start(*settings, host=self._database_host)

    async def start(self, *instances):
        """Start these instances, and wait until each is connected to both of its peers."""
        address = self._database_host.address if self._database_host else "127.0.0.1"
        for instance in instances:
            command = [sys.executable, "-m", "uvicorn", "web.app:app", "--port", instance.port]
            command += ["--timeout-graceful-shutdown", 10, "--no-access-log"]
            if instance.host:
                command = instance.host.command(*command)
            url = self.database.dsn(host=address)
            env = environ(DATABASE_URL=url, BARNACLE_NAME=instance.node_name)
            running = run_program(*command, cwd=self._folder, env=env)
            instance.program = await self._stack.enter_async_context(running)
            self.programs.append(instance.program)

        await until(lambda: all(new.count_logged(" is up") >= 2 for new in instances), 60)
        for instance in instances:
            await instance.until_answer("/ready", 204)

    async def next_to_log(self, text, instances, seconds=WAIT_TIMEOUT):
        """Return the first of these instances that logs `text` from now on."""
        counts = {instance: instance.count_logged(text) for instance in instances}

        def found():
            return [
                instance for instance in counts if instance.count_logged(text) > counts[instance]
            ]

        await until(found, seconds)
        return found()[0]

    async def owner(self):
        """Wait until a run of the job starts, and return its instance."""
        return await self.next_to_log("runs for the period", self.instances)

    @asynccontextmanager
    async def during_write(self, instance, cents, statuses):
        """Enter the block while `instance` writes the item "slow", and then check the status.

        The write continues at the end of the block, or when the yielded function is called.
        """

        async def write():
            assert (await instance.put("slow", cents)).status in statuses

        async with trio.open_nursery() as nursery:
            with self.database.connect() as connection:
                connection.execute("SELECT pg_advisory_lock(1)")
                nursery.start_soon(write)
                waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory'"
                await until(lambda: connection.execute(waiting).fetchall())
                yield connection.close

    async def apply_load(self, instance):
        """Keep changing one item through this instance, and reading those of all instances."""
        for cents in itertools.count(1):
            async with instance.load_lock:
                answers = [await instance.put(instance.name, cents)]
                if answers[0].status == 204:
                    self._confirmed_writes.add((instance.name, cents))
                for item in NAMES:
                    answers.append(await instance.ask(f"/prices/{item}"))
                    self._reads.append((item, answers[-1]))
                answers.append(await instance.ask("/total"))
                self.statuses.update(answer.status for answer in answers)
            await trio.sleep(0.2)

    async def check_answers(self):
        """Check that no confirmed write is lost, and that no read was stale for too long."""
        history = await self.database.execute(
            "SELECT item, cents, pg_xact_commit_timestamp(xmin) FROM history ORDER BY 3 DESC"
        )
        replaced_at = {}
        next_commit = {}
        for item, cents, committed_at in history:
            replaced_at[item, cents] = next_commit.get(item, math.inf)
            next_commit[item] = committed_at.timestamp()

        assert self._confirmed_writes
        assert self._confirmed_writes <= replaced_at.keys()
        assert self.statuses.keys() <= {200, 204, 503, None}
        staleness = max(
            answer.asked_at - replaced_at[item, answer.cents]
            for item, answer in self._reads
            if answer.status == 200
        )
        print(f"statuses: {self.statuses}, longest staleness: {staleness:.2f} s")
        max_age = run_path(str(self._folder / "web/settings.py"))["MAX_AGE"]
        # On a busy machine, a commit becomes visible a moment after its timestamp.
        assert staleness <= min(max_age, DOCUMENTED_MAX_AGE) + 0.5

    async def check_runs(self):
        """Check that each run of the job had a claim of its own."""
        log = "".join(program.err for program in self.programs)
        runs = [int(start) for start in re.findall(r"runs for the period (\d+)\n", log)]
        claims = await self.database.execute("SELECT start FROM job_runs")
        assert runs
        assert len(runs) == len(set(runs)), "a period ran twice"
        assert set(runs) <= {start for (start,) in claims}


@asynccontextmanager
async def open_service(folder, lan=None, settings="", source=EXAMPLE, **additions):
    """Run the service under load. After the block, check its answers and its runs."""
    settings = f"REPORT_PERIOD = {PERIOD}\n{settings}"
    copy_example(folder, source, settings=settings, prices=SLOW_REPORT, **additions)

    async with AsyncExitStack() as stack:
        database = stack.enter_context(postgres_cluster())
        service = Service(folder, database, lan.hosts if lan else {}, stack)
        stack.callback(lambda: print(*(program.err for program in service.programs), sep="\n\n"))
        await service.start_database()
        await database.execute((source / "schema.sql").read_text(encoding="utf-8") + HISTORY)
        await database.execute("INSERT INTO prices SELECT unnest(%s::text[]), 0", NAMES)
        await service.start(*service.instances)

        async with trio.open_nursery() as nursery:
            for instance in service.instances:
                nursery.start_soon(service.apply_load, instance)
            yield service
            nursery.cancel_scope.cancel()

        await service.check_answers()
        await service.check_runs()
