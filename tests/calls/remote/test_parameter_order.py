"""An implementation gets its arguments by position, so `implement` refuses another order."""

from functools import partial
from unittest.mock import Mock, create_autospec

import pytest

from barnacle_trio import ConfigurationError, remote


@remote
def send(sender: str, recipient: str) -> str:
    raise NotImplementedError


class Mailer:
    def send(self, sender, recipient): ...


@pytest.mark.parametrize("batch", [None, 2])
def test_swapped_parameters_are_refused(batch):
    with pytest.raises(ConfigurationError, match="argument 'sender' in its parameter 'recipient'"):
        send.implement(lambda recipient, sender: None, batch=batch)


@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.parametrize(
    "implementation",
    [
        pytest.param(lambda author, extra=None, recipient=None: None, id="positional"),
        pytest.param(lambda author, extra=None, *, recipient=None: None, id="keyword-only"),
        pytest.param(lambda author, *extra, recipient=None: None, id="*args"),
        pytest.param(lambda *extra, recipient=None: None, id="only *args"),
    ],
)
def test_declared_name_behind_extra_parameter_is_refused(implementation, batch):
    with pytest.raises(ConfigurationError, match="argument 'recipient' in its parameter 'extra'"):
        send.implement(implementation, batch=batch)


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
def test_parameters_in_order_are_accepted(implementation, batch):
    assert send.implement(implementation, batch=batch).implementation is implementation


def test_keyword_only_and_variadic_parameters_have_no_order():
    @remote
    def execute(kwargs: str, args: list[str], *, user: str, folder: str) -> str: ...

    reordered = execute.implement(lambda kwargs, args, folder, user: user)
    assert reordered("", [], user="ann", folder="home") == "ann"
    # The `*args` and `**kwargs` of a mock have the same names as two declared parameters.
    assert execute.implement(Mock(return_value="done"))("", [], user="", folder="") == "done"
