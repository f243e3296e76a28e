from contextlib import ExitStack

import pytest

from tests.support.page_lab import open_browser


@pytest.fixture(scope="module")
def browser():
    with open_browser() as browser:
        yield browser


@pytest.fixture
def cluster(browser):
    from tests.page.cluster import Cluster

    with ExitStack() as stack:
        yield Cluster(browser, stack)
