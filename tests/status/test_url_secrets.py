"""HTTP clients quote the URL in their errors. Its secrets must reach neither peers nor the log."""

import pytest
import trio

from barnacle_trio import (
    Atom,
    DiscoveryError,
    Refreshed,
    RefreshFailed,
    RefreshResult,
    Restarted,
    custom_transport,
    epmd,
    fallback,
    merge,
    only,
    open_barnacle,
    remember,
)
from barnacle_trio._base.formatting import hide_url_secrets
from barnacle_trio._node.node import runtime_of
from tests.support.memory_pairs import B

MESSAGE = "503 Server Error for url: https://ann:sesame@inventory.test/nodes?token=sesame"
SHOWN = "503 Server Error for url: https://...@inventory.test/nodes?..."


def failing(error_type):
    async def fail(_name):
        await trio.lowlevel.checkpoint()
        raise error_type(MESSAGE)

    return fail


def assert_hidden(*values):
    for text in map(str, values):
        assert SHOWN in text
        assert "sesame" not in text


def assert_only_type(error_type, *values):
    for text in map(str, values):
        assert error_type.__name__ in text
        assert "inventory.test" not in text


async def read_as_peer(node, barnacle):
    """Return everything that peers and the live page can read about a barnacle's errors."""
    process = ("barnacle", node.name)
    return (
        await node.call(process, Atom("status")),
        node.status().as_json(),
        barnacle.status().as_json(),
    )


WRAPPERS = {
    "none": lambda strategy, _path: strategy,
    "merge": lambda strategy, _path: merge(strategy, epmd([B])),
    "fallback": lambda strategy, _path: fallback(strategy),
    "nested": lambda strategy, path: remember(only(merge(strategy, epmd([B])), "*"), path),
}


@pytest.fixture(params=WRAPPERS)
def wrap(request, tmp_path):
    return lambda strategy: WRAPPERS[request.param](strategy, tmp_path / "nodes")


async def test_peers_see_a_discovery_error(autojump_clock, single_node, wrap):
    strategy = wrap(failing(DiscoveryError))
    async with open_barnacle(strategy, single_node, registered_name="barnacle") as barnacle:
        await trio.sleep(1)
        assert_hidden(*await read_as_peer(single_node, barnacle), barnacle.status())


@pytest.mark.parametrize("error_type", [OSError, RuntimeError])
async def test_peers_see_only_the_type_of_another_error(
    autojump_clock, single_node, wrap, error_type
):
    strategy = wrap(failing(error_type))
    async with open_barnacle(strategy, single_node, registered_name="barnacle") as barnacle:
        await trio.sleep(1)
        assert_only_type(error_type, *await read_as_peer(single_node, barnacle))
        assert_hidden(barnacle.status())


async def test_each_error_of_a_group_has_its_own_rule(autojump_clock, single_node):
    async def fail(_name):
        raise ExceptionGroup("", [OSError(MESSAGE), DiscoveryError("no replicas")])

    async with open_barnacle(fail, single_node, registered_name="barnacle") as barnacle:
        await trio.sleep(1)
        seen = await read_as_peer(single_node, barnacle)
    assert_only_type(OSError, *seen)
    assert all("no replicas" in str(value) for value in seen)


async def test_log_has_the_message_that_peers_do_not_get(autojump_clock, single_node, caplog, wrap):
    async with open_barnacle(wrap(failing(OSError)), single_node, registered_name="barnacle"):
        reply = await single_node.call(("barnacle", single_node.name), Atom("refresh"))
    assert_only_type(OSError, reply, list(runtime_of(single_node).overview.journal.entries))
    assert_hidden(caplog.text)


@pytest.mark.parametrize("error_type", [OSError, RuntimeError])
async def test_status_of_failing_transport(autojump_clock, single_node, error_type):
    transport = custom_transport(single_node, connect=failing(error_type))
    async with open_barnacle(epmd([B]), transport) as barnacle:
        await trio.sleep(1)
        for status in single_node.status(), barnacle.status():
            assert_only_type(error_type, status.as_json())
            assert_hidden(status)


@pytest.mark.parametrize(
    "value",
    [
        RefreshFailed(barnacle="barnacle", at=0, error=DiscoveryError(MESSAGE)),
        Restarted(barnacle="barnacle", at=0, error=ExceptionGroup("", [RuntimeError(MESSAGE)])),
        Refreshed(barnacle="barnacle", at=0, result=RefreshResult(failed={B: OSError(MESSAGE)})),
        RefreshResult(discovery_error=DiscoveryError(MESSAGE)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_printed_event_or_result(value):
    assert_hidden(value)


async def test_program_still_gets_the_whole_error(autojump_clock, single_node):
    async with open_barnacle(failing(OSError), single_node) as barnacle:
        with pytest.raises(DiscoveryError) as caught:
            await barnacle.refresh()
    assert str(caught.value) == SHOWN
    assert str(caught.value.__cause__) == MESSAGE


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("for url 'http://h/nodes?key=it's' (503)", "for url 'http://h/nodes?...' (503)"),
        ("with url: /nodes?a=1&key=sesame (Caused by", "with url: /nodes?... (Caused by"),
        ("http://sesame@h:80/ and redis://:sesame@h", "http://...@h:80/ and redis://...@h"),
        ("http://ann:se@same@h/app@10.0.0.7", "http://...@h/app@10.0.0.7"),
        ("Failed to parse: http://ann:se/same@h/", "Failed to parse: http://...@h/"),
        ("http://h:80?node=app@10.0.0.7&key=sesame", "http://h:80?..."),
    ],
)
def test_secrets_are_hidden(text, expected):
    assert hide_url_secrets(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "http://h:8500/nodes/app@10.0.0.7",
        "http://[::1]:8500/nodes/app@10.0.0.7",
        "https://h:443 does not list app@10.0.0.7",
        "is it running? Pass basename=ASK",
    ],
)
def test_other_text_stays(text):
    assert hide_url_secrets(text) == text
