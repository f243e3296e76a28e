"""Tests for request timing and server errors, with a mock clock and without a network."""

import gzip
import math
import random
from functools import partial
from itertools import pairwise

import pytest
import trio

from barnacle_trio import kubernetes
from barnacle_trio._core.strategy import ServedStrategy, discover
from barnacle_trio.strategies._kubernetes import http, objects, watch
from barnacle_trio.strategies._kubernetes.watch import (
    MAX_RESUME_ATTEMPTS,
    MAX_RESUME_ATTEMPTS_WHEN_BUSY,
)
from barnacle_trio.testing import FakeTransport
from tests.support import kube_fake
from tests.support.barnacles import open_world
from tests.support.cluster_lab import open_all
from tests.support.kube_config import SECRET, refused
from tests.support.kube_fake import CHUNKED, answered, chunk, event, head, populate, replies, sends
from tests.support.strategies import LOCAL, serving

PODS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
NAMES = {f"my_app@{address}" for address in PODS}
FIRST, SECOND, _ = sorted(NAMES)


@pytest.fixture
async def kube():
    random.seed(7)
    async with kube_fake.open_virtual_kube() as kube:
        populate(kube, PODS[0])
        yield kube


async def check_keeps_working(served, seconds):
    """Call the strategy every five seconds, as a barnacle does."""
    for _ in range(seconds // 5):
        answer = await served.ask()
        assert (answer.kind, answer.nodes) == ("complete", {FIRST}), answer
        await trio.sleep(5)


async def test_watch_finds_new_pod_without_relisting(autojump_clock, kube):
    transport = FakeTransport(reachable=NAMES)
    strategy = kube.strategy(basename="my_app")
    async with open_world(strategy=strategy, transport=transport, poll_interval=60) as world:
        await trio.sleep(90)
        populate(kube, *PODS)
        with trio.fail_after(0.2):
            await world.barnacle.wait_for_nodes(3)
        await trio.sleep(3600 - 90)
        assert world.barnacle.status().refreshes > 50
    assert len(kube.asked("list")) == 1
    # Each watch lasts four to eight minutes, and there are no other requests.
    assert 3600 / 480 <= len(kube.asked("watch")) <= 3600 / 240 + 1
    assert len(kube.tries) == len(kube.asked("watch"))


async def test_unserved_strategy_lists_every_time(autojump_clock, kube):
    strategy = kube.strategy()
    listing = kube.strategy(watch=False)
    for lists, current in enumerate((strategy, strategy, listing, listing, strategy), 1):
        assert await current(LOCAL) == {FIRST}
        assert len(kube.asked("list")) == lists
    assert kube.asked("watch") == []
    assert not isinstance(listing, ServedStrategy)
    async with serving(strategy) as one:
        async with serving(strategy) as other:  # This simulates a second barnacle.
            await check_keeps_working(other, 15)
        await check_keeps_working(one, 15)
    assert len(kube.asked("list")) == 7
    assert await strategy(LOCAL) == {FIRST}
    assert len(kube.asked("list")) == 8


async def test_backoff_doubles_and_resets(autojump_clock, kube, monkeypatch):
    monkeypatch.setattr(random, "random", lambda: 0.5)

    def gaps():
        return [after - before for before, after in pairwise(kube.tries)]

    kube.go_down()
    async with serving(kube.strategy()) as served:
        await trio.sleep(60)
        assert gaps() == pytest.approx([0.25, 0.5, 1, 2, 4, *[7.5] * 6])
        await served.fails("http://api cannot be reached: Connection refused")
        kube.down = False
        await trio.sleep(30)
        kube.tries.clear()
        kube.go_down()
        await trio.sleep(2)
        assert gaps() == pytest.approx([0.5, 1])
        kube.down = False
        await served.names(FIRST)
    assert len(kube.asked("list")) == 1  # The watch resumed without a new list.


async def test_backoff_has_jitter(autojump_clock, kube):
    kube.go_down()
    async with open_all(serving(kube.strategy()) for _ in range(10)):
        await trio.sleep(60)
    later = [at for at in kube.tries if at]
    assert len(set(later)) == len(later) >= 60


# -- A slow server is not a failure, and causes no relisting --------------------------------------


async def test_slow_list_succeeds(autojump_clock, kube):
    kube.delay["list"] = 59
    assert await kube.strategy()(LOCAL) == {FIRST}
    async with serving(kube.strategy()) as served:
        await check_keeps_working(served, 600)
    assert len(kube.asked("list")) == 2


async def test_slow_list_respects_deadline(autojump_clock, kube):
    kube.delay["list"] = 12
    async with serving(kube.strategy()) as served:
        with trio.fail_after(10):
            answer = await served.ask()
        assert answer.kind == "failed"
        assert "has not sent the whole list yet" in str(answer.error)
        with trio.fail_after(10):
            assert (await served.ask()).nodes == {FIRST}
    assert len(kube.asked("list")) == 1


@pytest.mark.parametrize("how", ["late", "after a proxy gave it up"])
async def test_late_watch_headers(autojump_clock, kube, how):
    if how == "late":
        kube.delay["watch"] = 90
    else:
        kube.delay["watch"] = 30
        kube.always["watch"] = sends()
    async with serving(kube.strategy()) as served:
        with trio.fail_after(9):
            assert (await served.ask()).nodes == {FIRST}
        await check_keeps_working(served, 1800)
        assert len(kube.asked("watch")) > 2
        kube.delay.clear()
        kube.always.clear()
        kube.cut()
        populate(kube, *PODS)
        await served.names(*NAMES)

    if how == "late":
        assert len(kube.asked("list")) == 1
    else:  # These watches have no data, as after a restore of etcd.
        gaps = [after - before for before, after in pairwise(kube.asked("list"))]
        assert gaps
        assert all(150 < gap <= 150 + 30 + watch.MAX_RETRY_DELAY for gap in gaps)


@pytest.mark.parametrize("seconds", [0, 50, 149])
@pytest.mark.parametrize(
    "ending", [b"0\r\n\r\n", b"", chunk(b'{"type": "ADD')], ids=["clean", "closed", "inside a line"]
)
async def test_short_silent_watches_cause_relist(autojump_clock, kube, seconds, ending):
    async def end_after_silence(stream):
        await stream.send_all(head(200, CHUNKED))
        await trio.sleep(seconds)
        await stream.send_all(ending)

    kube.always["watch"] = end_after_silence
    async with serving(kube.strategy()) as served:
        await served.names(FIRST)
        populate(kube, *PODS)
        await trio.sleep(150)
        assert len(kube.asked("list")) == 1
        await trio.sleep(seconds + watch.MAX_RETRY_DELAY + watch.WATCH_GRACE_PERIOD)
        assert (await served.ask()).nodes == NAMES


async def test_list_after_silent_watches_wakes_barnacle(autojump_clock, kube):
    kube.always["watch"] = sends(head(200, CHUNKED), then=partial(trio.sleep, 50))
    transport = FakeTransport(reachable=NAMES)
    strategy = kube.strategy(basename="my_app")
    async with open_world(strategy=strategy, transport=transport, poll_interval=3600) as world:
        await world.barnacle.wait_for_nodes(1)
        populate(kube, *PODS)

        # Only the list finds the new pods, and the barnacle's next poll is much later.
        with trio.fail_after(2 * watch.WATCH_IDLE_TIMEOUT):
            await world.barnacle.wait_for_nodes(3)


async def end_watches_like_a_proxy(kube):
    """Close each connection before the server sends its first bookmark."""
    while True:
        await trio.sleep(50)
        kube.cut()


FAILING_LISTS = {
    "403": replies(403, {}),
    "410": replies(410, {}),
    "429": replies(429, {}, "Retry-After: 120"),
    "hangs up": sends(),
    "hangs": sends(then=trio.sleep_forever),
    "hangs in the body": sends(head(200, CHUNKED), then=trio.sleep_forever),
    "has no last page": replies(200, {"metadata": {"continue": "1"}, "kind": "PodList"}),
}


@pytest.mark.parametrize("name", FAILING_LISTS)
async def test_failed_list_does_not_disturb_short_watches(autojump_clock, kube, nursery, name):
    nursery.start_soon(end_watches_like_a_proxy, kube)
    async with serving(kube.strategy()) as served:
        await served.names(FIRST)
        kube.always["list"] = FAILING_LISTS[name]
        kube.delay["list"] = 1
        await check_keeps_working(served, 220)

        assert len(kube.asked("list")) > 1
        first_list = kube.asked("list")[1]
        next_watch = min(at for at in kube.asked("watch") if at > first_list)
        assert next_watch - first_list <= 15

        populate(kube, *PODS)
        await trio.sleep(1)
        assert (await served.ask()).nodes == NAMES


async def test_failed_list_after_silent_watches_is_repeated(autojump_clock, kube):
    kube.always["watch"] = sends(head(200, CHUNKED), then=partial(trio.sleep, 50))
    async with serving(kube.strategy()) as served:
        await served.names(FIRST)
        kube.always["list"] = replies(429, {})
        populate(kube, *PODS)
        await check_keeps_working(served, 3600)
        assert 20 <= len(kube.asked("list")) - 1 <= 24

        del kube.always["list"]
        await trio.sleep(160)
        assert (await served.ask()).nodes == NAMES


async def test_long_outage_causes_no_relist(autojump_clock, kube):
    async with serving(kube.strategy()) as served:
        await served.names(FIRST)
        kube.go_down()
        await trio.sleep(600)
        kube.down = False
        await served.names(FIRST)
        await check_keeps_working(served, 600)
    assert len(kube.asked("list")) == 1


async def test_unanswered_watch_causes_relist(autojump_clock, kube):
    kube.delay["watch"] = 1e6
    async with serving(kube.strategy()) as served:
        await check_keeps_working(served, 300)
        assert len(kube.asked("list")) > 1
        kube.delay["list"] = 1e6  # The request hangs.
        await trio.sleep(300)
        assert "did not respond in time" in str((await served.ask()).error)
        kube.delay.clear()
        await served.names(FIRST)


async def test_throttled_list_resumes_at_page(autojump_clock, kube, monkeypatch):
    monkeypatch.setattr(watch, "PAGE_SIZE", 1)
    populate(kube, *PODS)
    busy = replies(429, {}, "Retry-After: 7")
    kube.scripts += [None, busy, busy, None, busy, None]
    assert await kube.strategy()(LOCAL) == NAMES
    gaps = [after - before for before, after in pairwise(kube.asked("list"))]
    assert gaps == pytest.approx([0, 7, 7, 0, 7])


async def test_retry_after_is_respected(autojump_clock, kube):
    kube.always["list"] = replies(429, {"message": "slow down"}, "Retry-After: 20")
    listing = kube.strategy(watch=False)
    async with serving(kube.strategy()) as served:
        for _ in range(3):
            for answer in (await served.ask(), await discover(listing, LOCAL)):
                assert answer.kind == "failed"
                assert "returned 429: 'slow down'" in str(answer.error)
            await trio.sleep(6)
        assert len(kube.asked("list")) == 2
        kube.always.clear()
        await served.names(FIRST)
        listing._retry_at += 9999  # Simulate the clock of an earlier `trio.run`.
        assert await listing(LOCAL) == {FIRST}


@pytest.mark.parametrize(
    ("stated", "seconds"),
    [("7", 7), ("0", 0), ("9" * 50, 120), ("-1", None), ("Wed, 21 Oct 2026 07:28:00 GMT", None)],
)
def test_retry_after_is_capped(stated, seconds):
    assert http._parse_retry_after(stated.encode()) == seconds


REFUSALS = {
    # Errors that are unrelated to the resource version never cause a new list.
    "429, Retry-After: 60": (replies(429, {}, "Retry-After: 60"), "returned 429", math.inf),
    "401": (replies(401, {}), "returned 401", math.inf),
    "hangs up": (sends(), "dropped the connection", math.inf),
    # These errors eventually cause one.
    "500": (replies(500, {}), "returned 500", MAX_RESUME_ATTEMPTS_WHEN_BUSY),
    "503, Retry-After: 5": (
        replies(503, {}, "Retry-After: 5"),
        "returned 503",
        MAX_RESUME_ATTEMPTS_WHEN_BUSY,
    ),
    "504": (replies(504, {}), "returned 504", MAX_RESUME_ATTEMPTS),
    "junk": (replies(200, b"junk\n"), "sent invalid JSON", MAX_RESUME_ATTEMPTS),
    "410": (replies(410, {}), "", 1),
}


@pytest.mark.parametrize("name", REFUSALS)
async def test_relist_after_rejected_watches(autojump_clock, kube, name):
    script, reason, refusals = REFUSALS[name]
    kube.always["watch"] = script
    async with serving(kube.strategy()) as served:
        await trio.sleep(400)
        refused_at = kube.asked("watch")
        assert len(kube.asked("list")) - 1 == (len(refused_at) - 1) // refusals
        pause = float(name.partition("Retry-After: ")[2] or 0)
        assert min(after - before for before, after in pairwise(refused_at)) >= pause
        if reason:
            answer = await served.ask()
            assert answer.kind == ("failed" if name == "junk" else "partial")
            assert reason in str(answer.error)
        kube.always.clear()
        populate(kube, *PODS)
        await trio.sleep(80)
        await served.names(*NAMES)


# -- Server errors are reported with a reason -----------------------------------------------------


def pods(*items, **meta):
    """Return a page of a pod list."""
    return {"kind": "PodList", "metadata": {"resourceVersion": "7", **meta}, "items": items}


def repeat_forever(begin, data):
    """Return a script that sends the same data endlessly."""

    async def script(stream):
        await stream.send_all(begin)
        while True:
            await stream.send_all(data)
            await trio.sleep(1)

    return script


LARGE = chunk(b" " * 65536)
REFUSED = {
    "an unknown token": (replies(401, {}), "returned 401 (the credentials were rejected)"),
    "a missing permission": (replies(403, {}), "(a Role must allow list and watch on pods)"),
    "no such objects": (replies(404, {}), "returned 404 (the server has no API for pods)"),
    "500": (replies(500, {"message": "no\netcd\ud800"}), r"returned 500: 'no\netcd\ud800'"),
    "an echoed token": (
        replies(400, {"message": f"I saw {SECRET} of yours"}),
        "'I saw ... of yours'",
    ),
    "not HTTP": (sends(b"SSH-2.0-OpenSSH_9.2\r\n"), "dropped the connection"),
    "silence": (sends(then=trio.sleep_forever), "did not respond in time"),
    "long headers": (
        repeat_forever(b"HTTP/1.1 200 OK\r\n", b"X-More: yes\r\n" * 10_000),
        "dropped the connection",
    ),
    "a slow body": (
        repeat_forever(head(200, CHUNKED), chunk(b" ")),
        "did not respond in time",
    ),
    "a truncated body": (sends(head(200, "Content-Length: 99"), b"{"), "dropped the connection"),
    "an endless body": (
        sends(head(200, CHUNKED), *[LARGE] * 129, then=trio.sleep_forever),
        "more than 8388608 bytes",
    ),
    "unrequested compression": (
        replies(200, gzip.compress(b"{}"), "Content-Encoding: gzip"),
        "used the unsupported content encoding 'gzip'",
    ),
    "invalid JSON": (replies(200, b"<html>"), "sent invalid JSON"),
    "invalid UTF-8": (replies(200, b'{"kind": "\xff"}'), "sent invalid JSON"),
    "deep JSON": (replies(200, b"[" * 100_000), "sent invalid JSON (RecursionError)"),
    "not an object": (replies(200, b"[]"), "JSON that is not an object"),
    "the wrong kind": (replies(200, {**pods(), "kind": "NodeList"}), "'NodeList'"),
    "no version": (replies(200, {"kind": "PodList"}), "a list without a version"),
    "a pod without a name": (replies(200, pods({"metadata": None})), "an object without a name"),
    "a redirect": (
        replies(307, b"", "Location: https://elsewhere.test/api/v1/pods"),
        "sent a redirect",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
async def test_invalid_list_fails_with_reason(autojump_clock, kube, name):
    script, reason = REFUSED[name]
    kube.scripts.append(script)
    with trio.fail_after(160):
        assert reason in await refused(kube.strategy()(LOCAL))
    assert len(kube.requests) == 1
    assert await kube.strategy()(LOCAL) == {FIRST}  # The strategy still works afterwards.


async def test_lasting_cause_replaces_outage(autojump_clock, kube):
    kube.go_down()
    async with serving(kube.strategy()) as served:
        await trio.sleep(2)
        kube.always["list"] = replies(200, b"<html>")
        kube.down = False
        await trio.sleep(15)
        assert "Connection refused" in await served.fails(), "a restart is logged once"
        await trio.sleep(25)
        assert "invalid JSON" in await served.fails()


async def test_warning_includes_advice_after_long_message(autojump_clock, kube, caplog):
    kube.always["list"] = replies(403, {"message": "pods is forbidden " * 20})
    async with open_world(strategy=kube.strategy()):
        await trio.sleep(1)
    assert "a Role must allow list and watch on pods" in caplog.text


async def test_unusual_pods(autojump_clock, kube):
    def pod(name, **status):
        ready = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        return {"metadata": {"name": name}, "status": {**ready, **status}}

    many = [
        pod("a"),
        pod("d", podIP="10.0.0.300"),
        pod("f", podIP="0.0.0.0"),  # noqa: S104 - this address is never bound
        pod("h", podIPs="10.0.0.1", podIP="10.0.0.9"),
        pod("i", podIPs=[None, {}, {"ip": 7}, {"ip": "10.0.0.8"}]),
        pod("j", podIP="10.0.0.8"),
        {"metadata": {"name": "k"}, "status": None, "spec": []},
    ]
    kube.scripts.append(replies(200, pods(*many)))
    assert await kube.strategy()(LOCAL) == {"my_app@10.0.0.9", "my_app@10.0.0.8"}
    kube.scripts.append(replies(200, {**pods(), "items": None}))
    assert await kube.strategy()(LOCAL) == set()


async def test_slice_api_version_fallback(autojump_clock, kube):
    thing = {"metadata": {"name": "s"}, "endpoints": [{"addresses": ["10.0.0.1"]}]}
    answer = replies(200, {**pods(thing), "kind": "EndpointSliceList"})
    kube.scripts += [answer, replies(404, {}), answer]
    for selector in ("app=my-app", None):
        assert await kubernetes(selector, service="s", kubeconfig="virtual")(LOCAL) == {FIRST}
    assert [request.path.split("/")[3] for request in kube.requests] == ["v1", "v1", "v1beta1"]
    service = "kubernetes.io/service-name=s"
    selectors = [request.params["labelSelector"] for request in kube.requests]
    assert selectors == [f"app=my-app,{service}", service, service]


async def partial_nodes(strategy, reason):
    """Check that the answer is partial for the given reason, and return its nodes."""
    with trio.fail_after(10):
        answer = await discover(strategy, LOCAL)
    assert answer.kind == "partial", answer
    assert reason in str(answer.error)
    return answer.nodes


async def test_incomplete_list_is_partial(autojump_clock, kube, monkeypatch):
    populate(kube, "10.0.0.1", "10.0.0.2", "10.0.0.3")
    cut = {"annotations": {"endpoints.kubernetes.io/over-capacity": "truncated"}, "name": "e"}
    subsets = [{"addresses": [{"ip": "10.0.0.1"}]}]
    endpoints = {**pods({"metadata": cut, "subsets": subsets}), "kind": "EndpointsList"}
    kube.scripts.append(replies(200, endpoints))
    why = "truncated the Endpoints '/e' to 1,000 addresses: use lookup=\"endpointslices\""
    assert await partial_nodes(kube.strategy(lookup="endpoints", service="e"), why) == {FIRST}
    assert kube.requests[-1].params["fieldSelector"] == "metadata.name=e"
    monkeypatch.setattr(watch, "PAGE_SIZE", 1)
    kube.scripts += [None, replies(500, b"")]
    assert await partial_nodes(kube.strategy(), "returned 500") == {FIRST}
    kube.scripts += [None, sends(then=trio.sleep_forever)]
    assert await partial_nodes(kube.strategy(), "did not send the whole list in time") == {FIRST}
    monkeypatch.setattr(objects, "MAX_INSTANCES", 4)
    assert await partial_nodes(kube.strategy(), "pods; the rest are ignored") == {FIRST, SECOND}
    monkeypatch.setattr(watch, "MAX_PAGES", 2)
    assert await partial_nodes(kube.strategy(), "more than 2 pages of pods") == {FIRST, SECOND}


async def test_pages_reuse_connection(autojump_clock, kube, monkeypatch):
    monkeypatch.setattr(watch, "PAGE_SIZE", 1)
    populate(kube, *PODS)
    assert await kube.strategy()(LOCAL) == NAMES
    assert len(kube.tries) == 1
    kube.scripts.append(sends(answered(200, pods(**{"continue": "1"}))))
    assert await kube.strategy()(LOCAL) == NAMES - {FIRST}
    assert len(kube.tries) == 3


async def test_expired_list_is_restarted(autojump_clock, kube, monkeypatch):
    monkeypatch.setattr(watch, "PAGE_SIZE", 1)
    populate(kube, "10.0.0.1", "10.0.0.2")
    kube.scripts += [None, replies(410, {})] * 2
    assert await kube.strategy()(LOCAL) == {FIRST, SECOND}
    kube.scripts += [None, replies(410, {})] * 3
    assert await partial_nodes(kube.strategy(), "returned 410") == {FIRST}


WATCHES = {
    "410 as an event": ([event("ERROR", kind="Status", code=410, message="too old")], None),
    "500 as an event": (
        [event("ERROR", code=500, message="no etcd")],
        "error event: 500 'no etcd'",
    ),
    "an error without a code": ([event("ERROR")], "an error event: 0"),
    "no event": ([chunk(b"{}\n")], "an event without a type"),
    "of another kind": ([event("ADDED", kind="Node")], "an event for 'Node' instead of Pod"),
    "no version": ([event("ADDED", kind="Pod", metadata={"name": "x"})], "without a version"),
    "a bookmark without version": ([event("BOOKMARK", kind="Pod")], "a bookmark without a version"),
    "a long line": ([chunk(b" " * 70_000)] * 3, "a line of more than 100000 bytes"),
    "half a line": ([chunk(b'{"type": "ADD'), b"0\r\n\r\n"], None),
    "a truncated chunk": ([b"ffff\r\nab"], None),
    "an unknown event, blank lines": ([event("PRAISED"), chunk(b"\n \n\n"), b"0\r\n\r\n"], None),
}


@pytest.mark.parametrize("name", WATCHES)
async def test_broken_watch_is_restarted(autojump_clock, kube, monkeypatch, name):
    monkeypatch.setattr(watch, "MAX_EVENT_BYTES", 100_000)
    sent, reason = WATCHES[name]
    async with serving(kube.strategy()) as served:
        await served.names(FIRST)
        kube.always["watch"] = sends(head(200, CHUNKED), *sent)
        kube.cut()
        await trio.sleep(10)
        answer = await served.ask()
        if reason is None:
            assert (answer.kind, answer.nodes) == ("complete", {FIRST})
        else:
            assert answer.kind == "failed"
            assert reason in str(answer.error)
        kube.always.clear()
        populate(kube, "10.0.0.1", "10.0.0.2")
        await served.names(FIRST, SECOND)


@pytest.mark.parametrize("sent", [b"", chunk(b" ")], ids=["nothing", "blanks"])
async def test_idle_watch_causes_a_new_list(autojump_clock, kube, sent):
    kube.always["watch"] = repeat_forever(head(200, CHUNKED), sent)
    async with serving(kube.strategy()) as served:
        await trio.sleep(200)
        assert len(kube.asked("watch")) == 2
        kube.always.clear()
        populate(kube, "10.0.0.1", "10.0.0.2")
        assert (await served.ask()).nodes == {FIRST}
        await trio.sleep(150)
        assert (await served.ask()).nodes == {FIRST, SECOND}
    assert len(kube.asked("list")) == 3
