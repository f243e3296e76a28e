"""An implementation gets its arguments by position, so `implement` warns of another order."""

import re
from functools import partial
from unittest.mock import Mock, create_autospec

import pytest

from barnacle_trio import remote
from tests.remote.shop import open_cluster


@remote
def send(sender: str, recipient: str) -> str:
    raise NotImplementedError


class Mailer:
    def send(self, sender, recipient): ...


def misplaced_arguments(caplog):
    """Return the argument and the receiving parameter that each warning names."""
    pattern = r"WARNING.* send\(\) gets the argument '(\w+)' in its parameter '(\w+)'"
    return re.findall(pattern, caplog.text)


@pytest.mark.parametrize("batch", [None, 2])
def test_warning_for_swapped_parameters(batch, caplog):
    send.implement(lambda recipient, sender: None, batch=batch)
    assert misplaced_arguments(caplog) == [("sender", "recipient"), ("recipient", "sender")]


@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.parametrize(
    "implementation",
    [
        pytest.param(lambda author, extra=None, recipient=None: None, id="positional"),
        pytest.param(lambda author, extra=None, *, recipient=None: None, id="keyword-only"),
        pytest.param(lambda author, *extra, recipient=None: None, id="*args"),
    ],
)
def test_warning_for_declared_name_behind_extra_parameter(implementation, batch, caplog):
    send.implement(implementation, batch=batch)
    assert misplaced_arguments(caplog) == [("recipient", "extra")]


@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.parametrize(
    "implementation",
    [
        pytest.param(lambda author, reader: None, id="renamed"),
        pytest.param(lambda *args: None, id="*args"),
        pytest.param(partial(lambda pool, sender, recipient: None, "pool"), id="partial"),
        pytest.param(Mailer().send, id="bound method"),
        pytest.param(Mock(), id="mock"),
        pytest.param(create_autospec(Mailer, instance=True).send, id="mock with a signature"),
    ],
)
def test_no_warning_for_parameters_in_order(implementation, batch, caplog):
    send.implement(implementation, batch=batch)
    assert not caplog.messages


def test_no_warning_for_keyword_only_parameters(caplog):
    @remote
    def execute(command: str, args: list[str], *, user: str, folder: str) -> None: ...

    execute.implement(lambda command, args, folder, user: None)
    execute.implement(Mock())  # Its `*args` has the same name as a declared parameter.
    assert not caplog.messages


async def test_swapped_parameters_still_get_arguments_by_position():
    async def swapped(recipient, sender):
        return f"from {sender} to {recipient}"

    async with open_cluster(send.implement(swapped)) as (caller, _):
        assert await caller.run(send, sender="a", recipient="b") == "from b to a"
