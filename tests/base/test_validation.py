"""An invalid argument raises a `ConfigurationError` that names the argument."""

import math
from enum import IntEnum
from fractions import Fraction
from functools import partial
from inspect import isawaitable

import pytest

from barnacle_trio import (
    ConfigurationError,
    FixedPort,
    RestartPolicy,
    dns,
    epmd,
    erlang_hosts,
    fly,
    gossip,
    kubernetes,
    local_epmd,
    open_barnacle,
    open_node,
    postgres,
    remember,
    supervise,
)
from barnacle_trio.epmd import Epmd, names
from barnacle_trio.page import serve_page
from barnacle_trio.testing import FakeTransport
from tests.calls.jobs.workers import echo, open_shared_worker
from tests.support.programs import require_libpq


async def node(**options):
    async with open_node("a@127.0.0.1", cookie="a cookie", **options):
        pass


async def mailbox(**options):
    async with open_node("a@127.0.0.1", cookie="a cookie") as node, node.open_mailbox(**options):
        pass


async def wait(**options):
    async with open_barnacle(epmd([]), FakeTransport()) as barnacle:
        await barnacle.wait_for_nodes(**options)


def postgres_strategy(**options):
    require_libpq()
    postgres("", **options)


async def call(function, options):
    result = function(**options)
    if isawaitable(result):
        await result


INVALID_SECONDS = ["5", True, float("nan"), 0, -1, [5], 10**400]
INVALID_COUNTS = ["5", 2.5, True, -1]
INVALID_PORTS = [-1, 65536, 655_359, "http"]


@pytest.mark.parametrize(
    ("argument", "function", "values"),
    [
        ("net_ticktime", node, INVALID_SECONDS),
        ("failure_timeout", node, INVALID_SECONDS),
        ("connect_timeout", node, INVALID_SECONDS),
        ("interval", postgres_strategy, INVALID_SECONDS),
        ("expire_after", postgres_strategy, INVALID_SECONDS),
        ("max_age", partial(remember, local_epmd(), "nodes"), INVALID_SECONDS),
        ("timeout", partial(dns, "app.test"), INVALID_SECONDS),
        ("within", RestartPolicy, INVALID_SECONDS),
        ("max_message", node, [0, 2**31, 2**40, *INVALID_COUNTS]),
        ("max_nodes", postgres_strategy, INVALID_COUNTS),
        ("max_names", partial(gossip, insecure=True), INVALID_COUNTS),
        ("max_restarts", RestartPolicy, INVALID_COUNTS),
        ("max_length", mailbox, INVALID_COUNTS),
        ("n", wait, ["5", None]),
        ("port", partial(gossip, insecure=True), INVALID_PORTS),
        ("port", Epmd, [0, *INVALID_PORTS]),
        ("port", FixedPort, [0, *INVALID_PORTS]),
        ("port", partial(names, "127.0.0.1"), INVALID_PORTS),
        ("listen", node, [("127.0.0.1", port) for port in INVALID_PORTS]),
    ],
)
async def test_invalid_numbers_are_rejected(argument, function, values):
    for value in values:
        with pytest.raises(ConfigurationError, match=rf"\b{argument} "):
            await call(function, {argument: value})


@pytest.mark.parametrize(
    ("argument", "function", "values"),
    [
        ("listen", node, [9100, "127.0.0.1:9100", ("127.0.0.1",), (0, 9100)]),
        ("epmd", node, [4370, epmd([])]),
        ("tls", node, [True, "node.pem"]),
        ("cookies", node, ["its cookie"]),
        ("allow", node, [5]),
        ("restart_policy", partial(supervise, None), [5]),
        ("selector", kubernetes, [["app=web"], {"app": "web"}]),
        ("service_account", partial(kubernetes, "app=web"), [None]),
        ("kubeconfig", partial(kubernetes, "app=web"), [True]),
        ("path", erlang_hosts, [5]),
        ("records", partial(dns, "app.test"), [None, "TXT"]),
        ("host", partial(fly, "app"), [["machine"]]),
        ("base name", lambda **kw: dns("app.test", basename=kw["base name"]), [5, b"app", [None]]),
    ],
)
async def test_wrong_types_are_rejected(argument, function, values):
    for value in values:
        with pytest.raises(ConfigurationError, match=rf"\b{argument}\b") as caught:
            await call(function, {argument: value})
        assert "its cookie" not in str(caught.value)


async def test_invalid_page_arguments():
    async with open_node("shown@127.0.0.1", cookie="a cookie") as node:
        for options, message in (
            ({"port": "4370"}, "port must be an integer"),
            ({"token": "schlüssel" * 4}, "printable ASCII"),
        ):
            with pytest.raises(ConfigurationError, match=message):
                await serve_page(node, **options)


async def test_other_numeric_types_are_accepted():
    class Size(IntEnum):
        SMALL = 5

    await node(max_message=1e6, connect_timeout=Size.SMALL)
    RestartPolicy(max_restarts=Size.SMALL, within=Fraction(1, 2))
    postgres_strategy(max_nodes=1e3)


async def test_advice_for_job_timeout_of_none_works(autojump_clock):
    async with open_shared_worker(echo) as (caller, *_):
        with pytest.raises(ConfigurationError, match=r"pass math\.inf"):
            await caller.run_job("work", 1, timeout=None)
        with pytest.raises(ConfigurationError, match=r"pass math\.inf"):
            caller.run_jobs("work", [1], timeout=None)

        assert await caller.run_job("work", 1, timeout=math.inf) == 1
        async with caller.run_jobs("work", [1], timeout=math.inf) as jobs:
            assert [job.result async for job in jobs] == [1]


@pytest.mark.parametrize(
    ("argument", "function"), [("within", RestartPolicy), ("failure_timeout", node)]
)
async def test_infinity_is_not_advised_if_it_does_not_lift_a_limit(argument, function):
    with pytest.raises(ConfigurationError, match=r"got None$"):
        await call(function, {argument: None})
