"""Runs ``examples/shards`` under load on hosts of their own, and judges the answers."""

import json
import sys
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import chain, pairwise, permutations

from examples.shards.limiter import LIMIT, WINDOW
from tests.lab.network import open_lan
from tests.support.cli_lab import command, environ
from tests.support.limiter_load import TENANTS
from tests.support.postgres_server import postgres_cluster
from tests.support.process import ROOT, Program, run_program

HOSTS = "abcdef"
SERVE = ("serve", "examples.shards.limiter", "--lifespan", "examples.shards.limiter:lifespan")
SCHEMA = (ROOT / "examples/shards/schema.sql").read_text()
TIMEOUT = 90  # seconds, for a start or a failover on a busy machine


@dataclass(frozen=True)
class Call:
    """A call of ``hit``, or without a tenant, of ``open_tenants``."""

    tenant: str | None
    began: float
    ended: float
    result: dict | None = None
    error: str | None = None


def wrong_answers(calls):
    """Yield what one limiter in one process could not have answered. Failed calls may count."""
    failures = Counter(call.tenant for call in calls if call.error)
    windows = defaultdict(lambda: defaultdict(list))
    for call in calls:
        if call.error:
            continue
        if call.tenant is not None:
            windows[call.tenant][call.result["resets_at"]].append(call)
        elif len(tenants := [*chain(*call.result.values())]) != len(set(tenants)):
            yield f"a tenant is open on two workers: {call}"

    for tenant, by_end in windows.items():
        for earlier, later in pairwise(sorted(by_end)):
            if later - earlier < WINDOW:
                yield f"{tenant} got a new window after {later - earlier:.1f} s"
        for window in by_end.values():
            yield from _wrong_counts(tenant, window, failures[tenant])


def _wrong_counts(tenant, window, failures):
    allowed = [call for call in window if call.result["allowed"]]
    remaining = [call.result["remaining"] for call in allowed]
    if len(set(remaining)) < len(remaining) or len(remaining) > LIMIT:
        yield f"{tenant} has lost a count: {remaining}"

    counted = LIMIT - min(call.result["remaining"] for call in window)
    if counted > len(allowed) + failures:
        yield f"{tenant} was charged {counted} for {len(allowed)} requests and {failures} failures"

    for first, second in permutations(allowed, 2):
        if first.ended < second.began and first.result["remaining"] < second.result["remaining"]:
            yield f"the count of {tenant} went back: {first}, {second}"
            return


class Load(Program):
    def __init__(self, process):
        super().__init__(process)
        self.calls = []

    def _on_output(self):
        self.calls += (Call(**json.loads(line)) for line in self.unread_lines)
        self.unread_lines.clear()
        super()._on_output()

    async def wait_for_calls(self, condition):
        """Wait for a condition on the successful calls that begin from now on."""
        now, start = time.monotonic(), len(self.calls)

        def is_met():
            return condition([c for c in self.calls[start:] if c.began > now and not c.error])

        try:
            await self.wait(is_met, TIMEOUT)
        except AssertionError:
            errors = Counter(call.error for call in self.calls[start:])
            raise AssertionError(f"the calls are missing; got {errors} {self.err}") from None


class Limiter:
    """The workers run on `HOSTS`. The database, the load and the commands run on ``web``."""

    def __init__(self, lan, database, stack):
        self.lan = lan
        self.database = database
        self.workers = {}
        self.load = None
        self._stack = stack
        self._names = [*map(self.name, HOSTS)]

    def name(self, host):
        return f"limiter@{self.lan[host].address}"

    async def _run(self, host, *words, kind=Program):
        url = self.database.dsn(host=self.lan["web"].address)
        env = environ(BARNACLE_COOKIE="5f" * 32, DATABASE_URL=url, PYTHONPATH=str(ROOT))
        program = run_program(*self.lan[host].command(*words), kind=kind, env=env)
        return await self._stack.enter_async_context(program)

    async def start(self, hosts):
        for host in hosts:
            options = ("--name", self.name(host), "--strategy", f"epmd:{','.join(self._names)}")
            self.workers[host] = await self._run(host, *command(*SERVE, *options))
        for host in hosts:
            await self.workers[host].line(" serves ", TIMEOUT)

    async def start_load(self):
        words = (sys.executable, "-m", "tests.support.limiter_load", *self._names)
        self.load = await self._run("web", *words, kind=Load)

    async def stop(self, host):
        result = await self.workers.pop(host).end()
        assert result.code == 0, result.err

    async def run_command(self, verb, host):
        result = await (await self._run("web", *command(verb, self.name(host)))).end(None, TIMEOUT)
        assert result.code == 0, result.err

    async def settle_on(self, hosts):
        """Wait until exactly these hosts own all shards, and then for an answer for each tenant."""
        names = {*map(self.name, hosts)}
        await self.load.wait_for_calls(
            lambda calls: any(call.tenant is None and {*call.result} == names for call in calls)
        )
        await self.load.wait_for_calls(lambda calls: {call.tenant for call in calls} >= {*TENANTS})

    async def finish(self):
        """Let the running calls end, and return all calls."""
        await self.load.stdin.aclose()
        result = await self.load.end(None, TIMEOUT)
        assert result.code == 0, result.err
        return self.load.calls


@asynccontextmanager
async def open_limiter(hosts):
    """Yield a `Limiter` whose workers on ``hosts`` are answering calls."""
    async with AsyncExitStack() as stack:
        lan = stack.enter_context(open_lan([*HOSTS, "web"]))
        database = stack.enter_context(postgres_cluster())
        await database.start(host=lan["web"])
        await database.execute(SCHEMA)

        limiter = Limiter(lan, database, stack)
        await limiter.start(hosts)
        await limiter.start_load()
        await limiter.settle_on(hosts)
        yield limiter
