"""`Node.run_all` with a real BEAM node."""

import pytest

from barnacle_trio import epmd, open_barnacle, open_node, remote
from tests.support.beam import COOKIE, unique

pytestmark = pytest.mark.real_time

WORKER = """
pg:start(pg),
Worker = spawn(fun Loop() ->
  receive {'$gen_call', From, #{args := [N]}} -> gen_server:reply(From, {ok, 3 * N}) end,
  Loop()
end),
pg:join('remote:multiply', Worker)
"""


@remote
async def multiply(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize("is_worker", [False, True])
async def test_beam_node_is_called_if_it_is_a_worker(beam, nursery, is_worker):
    if is_worker:
        assert await beam.eval(WORKER) == "ok"

    async with open_node(unique("py"), cookie=COOKIE) as node:
        await nursery.start(node.serve, multiply)
        async with open_barnacle(epmd([beam.name]), node):
            results = await node.run_all(multiply, 5)
    assert results == {node.name: 10} | ({beam.name: 15} if is_worker else {})
