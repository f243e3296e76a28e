"""Short versions of ``python -m tests.lab overload`` and ``frozen_worker``.

They allow for a busy machine. The commands and the simulation check the exact goals.
"""

import pytest

from tests.blocking.programs import require_modules
from tests.lab.overload import frozen_worker, overload
from tests.support.platforms import needs_posix

pytestmark = [pytest.mark.slow, needs_posix("gunicorn and SIGSTOP")]


@pytest.fixture(params=["gunicorn", "elixir"])
def caller(request):
    if request.param == "gunicorn":
        require_modules("gunicorn")
    return request.param


@pytest.mark.parametrize("load", [1.5, 10])
async def test_overloaded_worker_keeps_its_capacity(caller, load):
    trial = await overload(caller=caller, load=load, seconds=5)
    assert not trial.missed_goals()


async def test_calls_avoid_a_frozen_worker(caller):
    trial = await frozen_worker(caller=caller)
    assert not trial.missed_goals()
