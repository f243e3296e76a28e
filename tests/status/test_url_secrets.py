"""HTTP clients quote the URL in their errors. Its password and its query are not passed on."""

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
    open_barnacle,
)
from barnacle_trio._formatting import hide_url_secrets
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


@pytest.mark.parametrize("error_type", [OSError, DiscoveryError, RuntimeError])
@pytest.mark.parametrize("wrap", [lambda strategy: strategy, merge, fallback])
async def test_status_of_failing_strategy(autojump_clock, single_node, wrap, error_type):
    strategy = wrap(failing(error_type))
    async with open_barnacle(strategy, single_node, registered_name="barnacle") as barnacle:
        await trio.sleep(1)
        reply = await single_node.call(("barnacle", single_node.name), Atom("status"))
        assert_hidden(reply)
        for status in single_node.status(), barnacle.status():
            assert_hidden(status, status.as_json())


@pytest.mark.parametrize("error_type", [OSError, DiscoveryError])
async def test_log_and_reply_to_refresh(autojump_clock, single_node, caplog, error_type):
    async with open_barnacle(failing(error_type), single_node, registered_name="barnacle"):
        reply = await single_node.call(("barnacle", single_node.name), Atom("refresh"))
    assert_hidden(reply, caplog.text)


@pytest.mark.parametrize("error_type", [OSError, RuntimeError])
async def test_status_of_failing_transport(autojump_clock, single_node, error_type):
    transport = custom_transport(single_node, connect=failing(error_type))
    async with open_barnacle(epmd([B]), transport) as barnacle:
        await trio.sleep(1)
        for status in single_node.status(), barnacle.status():
            assert_hidden(status, status.as_json())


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
