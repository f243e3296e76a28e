"""Runs ``examples/auction`` under load in real processes, and judges the money and the winners."""

import json
import sys
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from runpy import run_path

import trio

from barnacle_trio.testing import MemoryNetwork
from tests.calls.stored.stores import create_store
from tests.support.auction_load import USERS
from tests.support.cli_lab import environ, run_python
from tests.support.postgres_server import postgres_cluster
from tests.support.process import ROOT, Program, run_program, until

EXAMPLE = ROOT / "examples/auction"
TIMEOUT = 120  # seconds, for a start or a failover on a busy machine

NEW_FIELD = {
    "    best: Bid | None = None\n": "    best: Bid | None = None\n    offers: int = 0\n",
    "    if loser:\n": "    if state:\n        state.offers += 1\n    if loser:\n",
}


def edit_example(edits):
    """Return the source of ``auction.py`` with some replacements."""
    source = (EXAMPLE / "auction.py").read_text(encoding="utf-8")
    for old, new in edits.items():
        assert old in source
        source = source.replace(old, new)
    return source


def find_errors(records, wallets, auctions):
    """Yield each difference between the answers that users got and the final states."""
    expected = Counter()
    bids = defaultdict(list)
    for record in records:
        if record["kind"] == "deposit":
            expected[record["user"]] += record["cents"]
        elif record["kind"] == "bid":
            bids[record["auction"]].append(record)

    for name in bids.keys() - auctions.keys():
        yield f"{name} is lost"
    for name, auction in auctions.items():
        if auction.is_open:
            yield f"{name} has not ended"
        leaders = sorted((b["cents"], b["user"], b["id"]) for b in bids[name] if b["result"])
        if len({cents for cents, _, _ in leaders}) < len(leaders):
            yield f"equal bids have led in {name}: {leaders}"

        best = auction.best
        if leaders[-1:] != ([(best.cents, best.user, best.id)] if best else []):
            yield f"{name} went to {best}, but these bids have led: {leaders}"
        price = best.cents if best else 0
        for bid in bids[name]:
            is_in_time = bid["ended"] < auction.ends_at.timestamp()
            if bid["result"] is False and bid["cents"] > price and is_in_time:
                yield f"{name} went for {price}, and refused {bid}"
        if best:
            expected[best.user] -= price
            expected[auction.seller] += price

    for user in expected.keys() | wallets.keys():
        if wallets.get(user, 0) != expected[user] or expected[user] < 0:
            yield f"{user} has {wallets.get(user)} cents, expected {expected[user]}"


class Load(Program):
    """A process of `tests.support.auction_load`."""

    def __init__(self, process):
        super().__init__(process)
        self.records = []

    def _on_output(self):
        self.records += map(json.loads, self.unread_lines)
        self.unread_lines.clear()
        super()._on_output()

    async def wait_for_answers(self, since):
        """Wait for a new deposit in each wallet, and a new bid that leads.

        Return when the last of those wallets answered.
        """
        first_answers = {}

        def is_met():
            new = [record for record in self.records if record["began"] > since]
            for record in new:
                if record["kind"] == "deposit":
                    first_answers.setdefault(record["user"], record["ended"])
            has_leader = any(record["kind"] == "bid" and record["result"] for record in new)
            return has_leader and len(first_answers) == len(USERS)

        try:
            await self.wait(is_met, TIMEOUT)
        except AssertionError:
            raise AssertionError(f"only {[*first_answers]} have answered; {self.err}") from None
        return max(first_answers.values())


class Market:
    """Workers and loads on the hosts of a `Lan`, or without one, all on loopback.

    Attributes:
      workers: the running workers, by host.
    """

    def __init__(self, stack, folder, database, hosts, lan):
        self.database = database
        self.workers = {}
        self.loads = []
        self.url = database.dsn(host=lan["db"].address) if lan else database.dsn()
        self._stack = stack
        self._folder = folder
        self._lan = lan
        self._names = {
            host: f"{host}@{lan[host].address if lan else '127.0.0.1'}" for host in hosts
        }
        for version, edits in {"old": {}, "new": NEW_FIELD}.items():
            (folder / version).mkdir()
            (folder / version / "auction.py").write_text(edit_example(edits), encoding="utf-8")

    async def _run(self, host, *words, **options):
        env = environ(BARNACLE_COOKIE="5f" * 32, BARNACLE_STORE=self.url, PYTHONPATH=str(ROOT))
        if self._lan:
            command = self._lan[host].command(sys.executable, *words)
            program = run_program(*command, env=env, **options)
        else:
            program = run_python(*words, env=env, **options)
        return await self._stack.enter_async_context(program)

    async def start(self, hosts, version):
        strategy = f"epmd:{','.join(self._names.values())}"
        for host in hosts:
            words = ("serve", "auction", "--name", self._names[host], "--strategy", strategy)
            folder = self._folder / version
            self.workers[host] = await self._run(host, "-m", "barnacle_trio", *words, cwd=folder)
        for host in hosts:
            await self.workers[host].line(" serves ", TIMEOUT)

    async def stop(self, host):
        result = await self.workers.pop(host).end(seconds=TIMEOUT)
        assert result.code == 0, result.err

    async def start_load(self, host):
        words = ("-m", "tests.support.auction_load", *self._names.values())
        self.loads.append(await self._run(host, *words, kind=Load))

    async def wait_for_answers(self):
        """Wait until each load gets answers, and return the seconds until all wallets answered."""
        now = time.time()
        return max([await load.wait_for_answers(now) for load in self.loads]) - now

    async def finish(self):
        """Let all requests and auctions end. Return the records, the wallets and the auctions."""
        for load in self.loads:
            await load.stdin.aclose()
        for load in self.loads:
            result = await load.end(None, TIMEOUT)
            assert result.code == 0, result.err

        async def is_idle():
            await trio.sleep(0.2)
            return not await self.database.execute("SELECT 1 FROM barnacle_planned LIMIT 1")

        await until(is_idle, TIMEOUT)
        records = [record for load in self.loads for record in load.records]
        return records, *await self._read_states()

    async def _read_states(self):
        example = run_path(str(self._folder / "new/auction.py"))
        url = self.database.dsn(host=self.database.folder)
        states = []
        async with (
            MemoryNetwork().open_node("auditor@memory", store=url) as node,
            trio.open_nursery() as nursery,
        ):
            await nursery.start(node.serve, example["balance"], example["create"])
            for name in ("wallets", "auctions"):
                async with node.stream(example[name].scan) as rows:
                    states.append({key: state async for key, state in rows})
            nursery.cancel_scope.cancel()
        return states


@asynccontextmanager
async def open_market(folder, hosts, lan=None):
    """Yield a `Market` on PostgreSQL, with a worker of the old version on each of ``hosts``."""
    async with AsyncExitStack() as stack:
        database = stack.enter_context(postgres_cluster())
        await database.start(host=lan and lan["db"])
        await create_store(database.dsn(host=database.folder))
        market = Market(stack, folder, database, hosts, lan)
        await market.start(hosts, "old")
        yield market
