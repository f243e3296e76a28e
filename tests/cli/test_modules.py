"""What `barnacle serve` and callers say about a decorator that hides ``@remote``."""

import sys
from types import ModuleType

import pytest

from barnacle_trio import ConfigurationError
from barnacle_trio.cli._modules import load_functions

HIDDEN = """
import functools
from barnacle_trio import remote

def audited(function):
    return functools.wraps(function)(lambda: function())

@audited
@functools.cache
@remote
def above(): ...
"""
SERVED = """
@remote
@audited
def below(): ...

cached = functools.cache(below)
"""
ADVICE = r"above\(\) has a decorator above @remote: put that decorator below"


@pytest.fixture
def app(monkeypatch):
    module = ModuleType("app")
    exec(HIDDEN, vars(module))  # noqa: S102
    monkeypatch.setitem(sys.modules, "app", module)
    return module


def test_hidden_function_gets_a_warning(app, caplog):
    exec(SERVED, vars(app))  # noqa: S102
    assert load_functions(["app:below"]) == [app.below]
    assert not caplog.messages

    assert load_functions(["app"]) == [app.below]
    (message,) = caplog.messages
    assert "not served, because above() has a decorator above @remote" in message


@pytest.mark.parametrize("target", ["app", "app:above"])
def test_serving_only_a_hidden_function_is_refused(app, target):
    with pytest.raises(ConfigurationError, match=ADVICE):
        load_functions([target])


async def test_node_refuses_a_hidden_function(app, single_node):
    for method in (single_node.run, single_node.serve):
        with pytest.raises(ConfigurationError, match=ADVICE):
            await method(app.above)
