"""Tests of the order of the dial queue, without a clock."""

import random
from types import SimpleNamespace

from barnacle_trio._core.loop.dial_queue import DialQueue


def test_order_survives_discarding_stale_entries():
    peers = {f"n{n}@h": SimpleNamespace(name=f"n{n}@h") for n in range(100)}
    queue = DialQueue(peers, max_dials=64)
    rng = random.Random(1)
    deadlines = {}
    for peer in 5 * list(peers.values()):  # Each repetition leaves a stale entry.
        deadlines[peer.name] = rng.random()
        queue.schedule(peer, deadlines[peer.name])

    for name in sorted(deadlines, key=deadlines.get):
        assert queue.next_deadline() == deadlines[name]
        queue.unschedule(name)
