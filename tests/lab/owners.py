"""Real Python and BEAM nodes contend for locks, names and singletons during random faults."""

from collections import Counter
from contextlib import contextmanager
from itertools import product
from math import inf
from signal import SIGTERM

import trio

from tests.lab.scenarios import hosts, scenario
from tests.support.cluster_history import choose_cut
from tests.support.erlang import require_erlangs
from tests.support.owners import THINGS, Judge
from tests.support.process import KILL_SIGNAL


def record_gaps(trial, longest, prefix=""):
    for (resource, how), gap in sorted(longest.items()):
        if how in ("SIGTERM", "SIGKILL"):
            trial.record(f"{prefix}no {resource} after {how}, worst, s", gap, inf)


@contextmanager
def frozen(program):
    program.freeze()
    yield
    program.thaw()


@scenario
async def owners(trial, *, seconds=40, nodes=3, mixed=1):
    """Check for single ownership while real nodes leave, crash, freeze and are partitioned."""
    kinds = hosts(nodes, mixed=mixed)
    separations = []

    async with trial.cluster(kinds, members="ab", owns=THINGS, turns={"hold": 0.5}) as cluster:
        while cluster.history.now < seconds:
            await trio.sleep(trial.rng.uniform(1, 5))
            host = trial.rng.choice([*kinds])
            how = trial.rng.choice(["restart", "restart", "cut", "freeze"])

            if how == "restart":
                with cluster.record_fault(f"{host} is restarted", whole=[host]):
                    await cluster.end(host, trial.rng.choice([SIGTERM, KILL_SIGNAL]))
                    await trio.sleep(trial.rng.uniform(0, 2))
                    await cluster.start(host)

                continue

            if how == "cut":
                cut = choose_cut("partition", cluster.members, trial.rng)
                recording = cluster.record_fault("partition", between=cut)
                injection = cluster.lan.cut(*cut)
            else:
                recording = cluster.record_fault(f"{host} is frozen", whole=[host])
                injection = frozen(cluster[host].program)

            with recording as fault, injection:
                separations.append(fault)
                await trio.sleep(trial.rng.uniform(0.5, 15))

        longest = {}
        for resource in THINGS:
            judge = Judge(cluster.history, resource, separations, idle=10, settle=30)
            print(*judge.wrong, sep="\n")
            trial.record(f"acquisitions of the {resource}", judge.begun, inf)
            trial.record(f"violations for the {resource}", len(judge.wrong), 0)
            longest |= {(resource, how): gap for how, gap in judge.longest.items()}

    record_gaps(trial, longest)


@scenario
async def takeover(trial, *, rounds=3):
    """Time the takeover of a lock or singleton after a drain or kill, compared with OTP."""
    turns = {"hold": 3600, "ending": 0}
    owned = THINGS[::2]
    beams = dict.fromkeys("xyz", require_erlangs()[-1])

    for kind, kinds in (("Python", hosts(3)), ("OTP", beams)):
        longest = Counter()
        async with trial.cluster(kinds, members=kinds, owns=owned, turns=turns) as cluster:
            history = cluster.history
            host_of = {cluster[host].name: host for host in kinds}

            async def wait_event(what, resource, since, node="", history=history):
                """Wait for a matching event, from any node by default, and return the latest."""

                def find():
                    events = [
                        event for event in history.since(since, what) if event.reason == resource
                    ]
                    return [event for event in events if node in ("", event.node)]

                await history.until(find, 60, f"{what} {resource}")
                return find()[-1]

            for resource, how in rounds * [*product(owned, (SIGTERM, KILL_SIGNAL))]:
                name = (await wait_event("begins", resource, 0)).node
                with cluster.record_fault(f"{name} ends", whole=[host_of[name]]) as fault:
                    await cluster.end(host_of[name], how)
                    gap = (await wait_event("begins", resource, fault.begin)).at - fault.begin
                    longest[resource, how.name] = max(gap, longest[resource, how.name])
                    await cluster.start(host_of[name])
                    for wanted in owned:
                        await wait_event("wants", wanted, fault.begin, name)

        record_gaps(trial, longest, f"{kind}: ")
