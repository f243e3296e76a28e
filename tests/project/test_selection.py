"""The list of paths that selects tests must follow when files are moved."""

from tests.support.erlang import EXTRA_TESTS
from tests.support.process import ROOT


def test_listed_paths_exist():
    assert [path for path in EXTRA_TESTS if not (ROOT / path).exists()] == []
