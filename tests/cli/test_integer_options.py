"""No option rounds a fraction to an integer."""

import pytest
from cyclopts import CoercionError

from barnacle_trio.cli import app

POSITIONAL = {"run": ["local-epmd"], "serve": ["shop"], "names": [], "epmd": []}


def integer_options():
    for command in app:
        if not command.startswith("-"):
            for argument in app[command].assemble_argument_collection():
                if argument.hint in (int, int | None) and not argument.parameter.count:
                    yield command, argument.name


def test_integer_options_are_found():
    names = {name for _command, name in integer_options()}
    assert names >= {"--fixed-port", "--port", "--max-message"}


@pytest.mark.parametrize(("command", "option"), list(integer_options()))
def test_fraction_is_refused(command, option):
    words = [command, *POSITIONAL.get(command, ["a@127.0.0.1"]), option]
    for text in "44.7", "447e-1", "nan", "many":
        with pytest.raises(CoercionError, match=f"{option} expects .*, got '{text}'"):
            app.parse_args([*words, text])


@pytest.mark.parametrize("text", ["4000", "4_000", "4e3", "4000.0", "0xfa0"])
def test_whole_number_is_accepted(text):
    _command, bound, _unparsed = app.parse_args(["names", "--port", text])
    assert bound.kwargs == {"port": 4000}
