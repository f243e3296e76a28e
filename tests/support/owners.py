"""Contenders for a cluster-wide lock, name or singleton, and a judge of their history."""

from collections import defaultdict
from contextlib import suppress
from functools import partial

import trio

from barnacle_trio import Atom, ConnectError, ProcessDown, ProcessExit

THINGS = ("lock", "name", "singleton")

BEAM = r"""
Say = fun(What, Thing) ->
  io:format("~s ~.6f ~s ~s~n", [What, os:perf_counter(nanosecond) / 1.0e9, "", Thing])
end,
Hold = fun(Thing) -> Say(begins, Thing), timer:sleep(rand:uniform(%d)), Say(ends, Thing) end,
Own = fun
  (lock) -> global:trans({lock, self()}, fun() -> Hold(lock) end);
  (Name) ->
    (fun Try() ->
      case global:register_name(Name, self()) of
        yes -> Hold(Name), global:unregister_name(Name);
        no ->
          Ref = monitor(process, global:whereis_name(Name)),
          receive {'DOWN', Ref, _, _, _} -> ok after 1000 -> ok end,
          Try()
      end
    end)()
end,
Contend = fun Contend(Thing) ->
  Say(wants, Thing),
  {_, Ref} = spawn_monitor(fun() -> Own(Thing) end),
  receive {'DOWN', Ref, _, _, normal} -> ok; {'DOWN', Ref, _, _, _} -> Say(ends, Thing) end,
  timer:sleep(rand:uniform(500)),
  Contend(Thing)
end,
Others = length(init:get_plain_arguments()),
[spawn(fun() ->
  (fun Wait() -> length(nodes()) >= Others orelse begin timer:sleep(100), Wait() end end)(),
  global:sync(),
  Contend(Thing)
end) || Thing <- [%s]],
"""
"""`contend` in Erlang. The placeholders are the hold time in milliseconds and the `THINGS`."""


async def own_once(node, thing, own, choose_delay):
    """Acquire one of the `THINGS`, and call ``own(work)``. ``work()`` lasts until it is lost.

    A name is gone by then, so its owner gets no time to clean up: ``own(work, ending=0)``.
    """
    if thing == "lock":
        async with node.lock(Atom(thing)):
            await own(trio.sleep_forever)
    elif thing == "singleton":
        await node.run_singleton(Atom(thing), partial(own, trio.sleep_forever))
    else:
        async with node.open_mailbox() as box:
            while not await node.register_name(Atom(thing), box):  # noqa: ASYNC110
                await trio.sleep(choose_delay())
            with suppress(ProcessExit):
                await own(box.receive, ending=0)


async def contend(node, thing, tell, rng, *, hold=1.0, pause=1.0, ending=0.3):
    """Repeatedly acquire ``thing`` until the node closes, and report each step to ``tell``.

    ``hold``, ``pause`` and ``ending`` are the maximum seconds to hold it, to wait between attempts,
    and to clean up.
    """

    async def own(work, ending=ending):
        tell("begins", thing)
        try:
            with trio.move_on_after(rng.uniform(0, hold)):
                await work()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(rng.uniform(0, ending))
            tell("ends", thing)

    while True:
        tell("wants", thing)
        try:
            await own_once(node, thing, own, lambda: rng.uniform(0, pause))
        except trio.ClosedResourceError:
            tell("leaves", thing)
            return
        except ConnectError, ProcessDown, ProcessExit:
            tell("leaves", thing)
        await trio.sleep(rng.uniform(0, pause))


class Judge:
    """Checks the history of one lock, name or singleton against the injected ``faults``.

    ``begun`` counts the acquisitions. ``wrong`` lists the violations that no fault explains.
    ``longest`` is the longest time, in seconds, with a waiting contender but no owner. Its keys say
    how the previous owner ended: ``"SIGTERM"``, ``"SIGKILL"``, or ``""`` for a normal release.
    """

    def __init__(self, history, thing, faults, *, idle=1.5, settle=5.0):
        self.begun = 0
        self.wrong = []
        self.longest = defaultdict(float)
        self._faults = faults
        self._settle = settle
        owners = {}
        waiting = set()
        stop_signals = {}
        # A kill is recorded before the signal is sent, so the node may still report something.
        dying = set()
        partitioned = set()
        last_ending = ""
        free_since = None

        for event in sorted(history.events, key=lambda event: event.at):
            node = event.node
            if event.what == "fault" and node:
                stop_signals[node] = event.reason
                waiting.discard(node)
                if event.reason == "SIGKILL":
                    dying.add(node)
                    if owners.pop(node, None):
                        last_ending = event.reason
            elif event.what in ("start", "end"):
                stop_signals.pop(node, None)
                dying.discard(node)
            elif event.reason == thing and node not in dying:
                if event.what == "begins":
                    self.begun += 1
                    for first in owners.values():
                        if self._explains(first.at, event.at, {first.node, node}):
                            partitioned |= {first, event}
                        elif first not in partitioned:  # Otherwise it is still cleaning up.
                            self.wrong.append(f"two owners: {first}, and {event}")
                    owners[node] = event
                elif event.what == "ends" and owners.pop(node, None):
                    last_ending = stop_signals.get(node, "")
                if event.what == "wants":
                    waiting.add(node)
                else:
                    waiting.discard(node)

            if waiting and not owners:
                free_since = event.at if free_since is None else free_since
            elif free_since is not None:
                if not self._explains(free_since, event.at):
                    self.longest[last_ending] = max(
                        self.longest[last_ending], event.at - free_since
                    )
                    if event.at - free_since > idle:
                        self.wrong.append(f"no owner from {free_since:.3f} to {event.at:.3f}")
                free_since = None

    def _explains(self, begin, end, nodes=None):
        """Return whether a fault overlaps the period, and affects ``nodes`` if those are given."""
        return any(
            fault.begin <= end
            and fault.end + self._settle >= begin
            and (nodes is None or nodes in fault.pairs or bool(nodes & fault.whole))
            for fault in self._faults
        )
