"""An Elixir caller beside workers that have no memory for its argument, and a full mailbox."""

from functools import partial
from types import SimpleNamespace

import pytest

from barnacle_trio import open_node
from barnacle_trio._calls.jobs import protocol
from tests.calls.remote.test_out_of_memory import LARGE, Cluster
from tests.project.test_elixir_remote import compiled, elixir, environment  # noqa: F401 - fixtures
from tests.support.beam import COOKIE, unique
from tests.support.process import until

pytestmark = pytest.mark.slow


async def test_oversized_call_with_retries_ends_one_worker(elixir, nursery, monkeypatch):  # noqa: F811
    cluster = Cluster(SimpleNamespace(open_node=partial(open_node, cookie=COOKIE)))
    cluster.failures = 100
    monkeypatch.setattr(protocol, "decode_payload", cluster.decode)
    for name in [unique("worker") for _ in range(3)]:
        await nursery.start(cluster.run_worker, name)
        await elixir.check(f'assert Node.connect(:"{name}")')

    await elixir.check(f"""
        Shell.wait_for_members({{:barnacle_jobs, 1, :"remote:measure"}}, 3)
        large = :binary.copy(<<0>>, {len(LARGE)})
        assert {{:error, error}} = Python.run(:measure, [large], [], retries: 3)
        assert error.reason == :system_limit
        assert Python.run!(:measure, ["small"]) == 5
    """)
    await until(lambda: cluster.ended)
    assert len(cluster.ended) == 1


async def test_flood_from_elixir_gets_no_notice(node, elixir):  # noqa: F811
    async with node.open_mailbox("inbox", max_length=2) as inbox:
        await elixir.check("""
            Process.register(self(), :barnacle_trio)
            for number <- 1..1000, do: GenServer.cast({:inbox, python}, number)
            assert Node.ping(python) == :pong
            Process.unregister(:barnacle_trio)
        """)
        assert inbox.rejected == 998
