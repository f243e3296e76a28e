"""What ``@remote(shards=...)`` and ``@remote(covers=...)`` refuse."""

import pickle  # noqa: TID251

import pytest

from barnacle_trio import ConfigurationError, in_process, remote
from barnacle_trio._calls.remote.function import definition_of
from barnacle_trio.testing import MemoryNetwork
from tests.calls.shards.keyed_cluster import TENANTS, where


def by_tenant(tenant: str) -> None:
    pass


def without_parameters() -> None:
    pass


def with_default(tenant: str = "acme") -> None:
    pass


def by_keyword(*, tenant: str) -> None:
    pass


def by_number(tenant: int) -> None:
    pass


def yielding():
    yield


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (by_tenant, {"shards": "tenants"}, "shards must be a Shards"),
        (by_tenant, {"covers": "tenants"}, "covers must be a Shards"),
        (by_tenant, {"shards": TENANTS, "covers": TENANTS}, "both shards= and covers="),
        (by_tenant, {"shards": TENANTS, "in_process": True}, "would not see the state"),
        (by_tenant, {"covers": TENANTS, "in_process": True}, "would not see the state"),
        (without_parameters, {"shards": TENANTS}, "first parameter is the key.*no parameter"),
        (with_default, {"shards": TENANTS}, "without a default, got 'tenant'"),
        (by_keyword, {"shards": TENANTS}, "expected a positional parameter"),
        (yielding, {"covers": TENANTS}, "but yields"),
    ],
)
def test_decorator_refuses(function, options, message):
    with pytest.raises(ConfigurationError, match=message):
        remote(function, **options)


def test_batches_processes_and_a_node_are_refused():
    with pytest.raises(ConfigurationError, match="cannot have batch=: a batch would mix"):
        where.implement(lambda tenants: tenants, batch=8)
    with pytest.raises(ConfigurationError, match="cannot have in_process=True"):
        where.implement(by_tenant, in_process=True)
    with pytest.raises(ConfigurationError, match="cannot have the option node=: a call runs on"):
        where.options(node="a@memory")


async def test_serve_and_run_refuse(autojump_clock):
    mistyped = remote(by_number, shards=TENANTS)
    async with MemoryNetwork().open_node("a@memory") as node:
        with pytest.raises(ConfigurationError, match="annotation must be str, got int"):
            await node.serve(mistyped)
        with pytest.raises(ConfigurationError, match="annotation must be str, got int"):
            await node.run(mistyped, 7)
        with pytest.raises(ConfigurationError, match="cannot have in_process=True"):
            await node.serve(where.implement(in_process(by_tenant)))
        with pytest.raises(ConfigurationError, match="use run_all"):
            await node.run(remote(without_parameters, covers=TENANTS))


def test_pickle_keeps_the_shards():
    copy = pickle.loads(pickle.dumps(remote(by_tenant, shards=TENANTS)))  # noqa: S301
    assert definition_of(copy, "test").shards == TENANTS
