"""Which failed dials are logged when their cause changes."""

from itertools import count, cycle, pairwise

import pytest
import trio

from barnacle_trio import DiscoveryError, PeerUnreachable
from barnacle_trio._base.errors import CookieRejected
from barnacle_trio.testing import FakeTransport
from tests.support.barnacles import A, B, open_connected, open_world

HOUR = 3600


class FailingTransport(FakeTransport):
    """Each dial raises the next of ``errors``."""

    def __init__(self, errors):
        super().__init__()
        self.errors = errors

    async def connect(self, _name):
        await trio.lowlevel.checkpoint()
        raise next(self.errors)


def fail(world, cause):
    world.transport.peer(A).on_connect = PeerUnreachable(cause)


def causes(caplog):
    """Return the cause in each logged line about a failed dial."""
    lines = (record.message for record in caplog.records if record.name == "barnacle_trio.dials")
    return [line.partition(": ")[2].partition("; retrying")[0] for line in lines]


@pytest.mark.slow
async def test_each_lasting_cause_is_logged_within_a_minute(autojump_clock, caplog):
    expected = [f"cause {number}" for number in range(5)]
    async with open_world(A) as world:
        fail(world, expected[0])
        await trio.sleep(3)
        for cause in expected[1:]:
            fail(world, cause)
            await trio.sleep(60)
            assert causes(caplog)[-1] == cause
        await trio.sleep(HOUR)
    assert causes(caplog) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "errors",
    [
        (PeerUnreachable(f"port {port} is closed") for port in count()),
        cycle([PeerUnreachable("closed"), PeerUnreachable("not registered")]),
        cycle([PeerUnreachable("closed"), OSError("no route")]),
        (type("LocalError", (OSError,), {})(number) for number in count()),
    ],
    ids=["new texts", "two texts", "two classes", "a class for each dial"],
)
async def test_changing_causes_cost_about_15_lines_an_hour(errors, autojump_clock, caplog):
    transport = FailingTransport(errors)
    async with open_world(A, transport=transport):
        await trio.sleep(HOUR)
        assert 10 <= len(causes(caplog)) <= 16

        transport.errors = cycle([PeerUnreachable("the lasting cause")])
        await trio.sleep(6 * 60 + 5)
        assert causes(caplog)[-1] == "the lasting cause"


@pytest.mark.slow
async def test_limit_outlasts_short_connections(autojump_clock, caplog):
    outages = 60
    async with open_connected(A) as world:
        for _ in range(outages):
            fail(world, "first")
            world.transport.lose(A)
            await trio.sleep(5)
            fail(world, "second")
            await trio.sleep(55)
            world.transport.dial_in(A)
    assert causes(caplog).count("first") == outages
    assert 10 <= causes(caplog).count("second") <= 15


async def test_new_class_is_logged_immediately(autojump_clock, caplog):
    errors = [PeerUnreachable("closed"), OSError("no route"), PeerUnreachable("closed")]
    async with open_world(A, transport=FailingTransport(cycle(errors))):
        await trio.sleep(30)
    assert causes(caplog) == ["closed", "no route"]


async def test_cause_is_logged_again_after_a_refusal(autojump_clock, caplog):
    async with open_world(A) as world:
        for error in PeerUnreachable("closed"), CookieRejected("no"), PeerUnreachable("closed"):
            world.transport.peer(A).on_connect = error
            await trio.sleep(100)
    assert causes(caplog) == ["closed", "closed"]
    assert "refuses this node" in caplog.messages[1]


async def test_short_restart_logs_one_cause(autojump_clock, caplog):
    async with open_connected(A) as world:
        fail(world, "closed")
        world.transport.lose(A)
        for earlier, later in pairwise([0, 1, 10, 20, 30]):
            await trio.sleep(later - earlier)
            fail(world, f"cause after {later} s")
        world.transport.dial_in(A)
    assert causes(caplog) == ["closed"]


@pytest.mark.parametrize(
    ("answer", "expected"),
    [([B], ["closed"]), (DiscoveryError("one zone is down", partial=[B]), ["closed", "no route"])],
    ids=["complete", "partial"],
)
async def test_no_change_is_logged_after_a_scale_in(answer, expected, autojump_clock, caplog):
    async with open_connected(A, B) as world:
        fail(world, "closed")
        world.transport.lose(A)
        world.strategy.answer = answer
        await trio.sleep(5)
        fail(world, "no route")
        await trio.sleep(50)
        assert str(world.barnacle.status().peers[A].last_error) == "no route"
    assert causes(caplog) == expected


@pytest.mark.slow
async def test_limit_for_many_absent_peers_takes_precedence(autojump_clock, caplog):
    names = [f"n{number}@10.0.0.1" for number in range(20)]
    transport = FailingTransport(PeerUnreachable(f"port {port}") for port in count())
    async with open_world(*names, transport=transport):
        await trio.sleep(14 * 60)
    assert len(causes(caplog)) == 3
