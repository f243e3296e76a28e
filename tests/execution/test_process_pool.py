"""Worker processes: when they start and end, and what functions can do in them."""

import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import ConfigurationError, RemoteError, in_process
from barnacle_trio._execution import process_pool
from barnacle_trio._execution.process_pool import usable_cores
from barnacle_trio.testing import open_memory_nodes
from tests.execution import scripted
from tests.support.beam import unique
from tests.support.platforms import WINDOWS, needs_linux, needs_posix, posix_signal
from tests.support.process import KILL_SIGNAL, PYTHON, is_running, run_program, until, until_gone

pytestmark = pytest.mark.real_time

if multiprocessing.parent_process() is not None:
    time.sleep(0.5)  # Simulates a module that is slow to import.


@in_process
def pid():
    return os.getpid()


def imports():
    import slow_to_import

    return slow_to_import.ANSWER


@pytest.mark.slow
async def test_slow_import_survives_timeouts(tmp_path, monkeypatch):
    """Neither the start of the process nor the function's import is repeated for each call."""
    (tmp_path / "slow_to_import.py").write_text("import time; time.sleep(1); ANSWER = 42")
    monkeypatch.syspath_prepend(tmp_path)
    while True:  # If each call starts again, the test's deadline ends this.
        with trio.move_on_after(0.5):
            assert await in_process(imports)() == 42
            return


@pytest.mark.slow
async def test_decorated_function_uses_pool():
    async with trio.open_nursery() as nursery:
        got = []

        async def call():
            got.append(await pid())

        for _ in range(8):
            nursery.start_soon(call)
    assert len(got) == 8
    assert len(set(got)) <= usable_cores()
    assert os.getpid() not in got


@pytest.mark.slow
async def test_dead_idle_process_is_replaced():
    async with open_memory_nodes("a@h") as (node,):
        with node.expose({("m", "f"): pid}):
            for number in (KILL_SIGNAL, signal.SIGSEGV):
                os.kill(await node.rpc("a@h", "m", "f"), number)
                await until(lambda: not multiprocessing.active_children())


@pytest.mark.slow
@needs_posix("SIGTERM can be ignored")
async def test_sigterm_during_process_start():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pid)
        await until(multiprocessing.active_children)
        for child in multiprocessing.active_children():
            os.kill(child.pid, signal.SIGTERM)


def use_child_processes():
    """Send SIGTERM to this worker, which must ignore it, and to a child, which must not."""
    os.kill(os.getpid(), signal.SIGTERM)
    with subprocess.Popen(["sleep", "60"]) as program:
        program.terminate()
    with multiprocessing.Pool(1) as pool:
        return program.returncode, pool.map(abs, [-1])


@pytest.mark.slow
@needs_posix("SIGTERM can be ignored")
async def test_sigterm_ends_only_children():
    assert await in_process(use_child_processes)() == (-signal.SIGTERM, [1])


def compute(file):
    file.write_text(str(os.getpid()))
    while True:
        time.sleep(0.01)


@pytest.mark.slow
async def test_cancel_kills_process(tmp_path):
    file = tmp_path / "pid"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(in_process(compute), file)
        await until(lambda: file.exists() and file.read_text())
        nursery.cancel_scope.cancel()
    assert not is_running(int(file.read_text()))


PROGRAM = """
import asyncio, os, sys, time, trio
from barnacle_trio import aio, in_process

def compute():
    print(os.getpid(), flush=True)
    while True:
        time.sleep(0.01)

async def leave():
    global opened, exposed
    opened = aio.open_node(sys.argv[1], cookie="my_cookie")
    node = await opened.__aenter__()
    exposed = node.expose({("m", "f"): in_process(compute)})
    exposed.__enter__()
    await asyncio.wait([asyncio.create_task(node.rpc(sys.argv[1], "m", "f"))], timeout=2)

if __name__ == "__main__":
    if len(sys.argv) == 1:
        trio.run(in_process(compute))
    asyncio.new_event_loop().run_until_complete(leave())
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [KILL_SIGNAL, posix_signal("SIGTERM")])
async def test_process_ends_with_killed_program(tmp_path, number):
    file = tmp_path / "program.py"
    file.write_text(PROGRAM)
    async with run_program(*PYTHON, file) as program:
        worker_pid = int(await program.line())
        program.process.send_signal(number)
        await until_gone(worker_pid)


@pytest.mark.slow
async def test_abandoned_loop_does_not_hang(tmp_path):
    file = tmp_path / "program.py"
    file.write_text(PROGRAM)
    async with run_program(sys.executable, file, unique("py")) as program:
        assert (await program.end(None)).code == 0


ABANDONS_STARTING_PROCESS = """
import asyncio, time
from pathlib import Path
from barnacle_trio import aio, in_process

FILE = Path(__file__).with_name("started")

def start():
    FILE.touch()
    time.sleep(600)

class SlowToLoad:
    def __call__(self): ...
    def __reduce__(self):
        return start, ()

async def leave():
    global call
    call = asyncio.create_task(aio.run(in_process(SlowToLoad())))
    while not FILE.exists():
        await asyncio.sleep(0.01)

if __name__ == "__main__":
    asyncio.new_event_loop().run_until_complete(leave())
"""


@pytest.mark.slow
async def test_abandoned_loop_does_not_wait_for_starting_process(tmp_path):
    file = tmp_path / "program.py"
    file.write_text(ABANDONS_STARTING_PROCESS)
    async with run_program(sys.executable, file) as program:
        assert (await program.end(None)).code == 0


@needs_linux("sched_setaffinity")
def test_cores_follow_affinity():
    allowed = os.sched_getaffinity(0)
    try:
        os.sched_setaffinity(0, {min(allowed)})
        assert usable_cores() == 1
    finally:
        os.sched_setaffinity(0, allowed)


@pytest.mark.parametrize(
    ("files", "count"),
    [
        ({"cpu.max": "max 100000", "a/b/cpu.max": "max 100000"}, 8),
        ({"a/cpu.max": "250000 100000", "a/b/cpu.max": "400000 100000"}, 3),
        ({"a/b/cpu.max": "50000 100000"}, 1),
        ({"cpu/cpu.cfs_quota_us": "200000", "cpu/cpu.cfs_period_us": "100000"}, 2),
        ({"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 8),
    ],
)
@needs_linux("cgroups")
def test_cores_follow_cgroup_quota(tmp_path, monkeypatch, files, count):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: range(8))
    for name, text in {"../../../proc/self/cgroup": "1:cpu:/\n0::/a/b\n", **files}.items():
        file = Path(os.path.normpath(tmp_path / "sys/fs/cgroup" / name))
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text}\n")
    assert usable_cores(tmp_path) == count


class Closed(Exception):
    """An exception with custom parameters, and an attribute that cannot be pickled."""

    def __init__(self, shop, hours):
        super().__init__(f"{shop} is closed until {hours}")
        self.lock = threading.Lock()


def raises_closed():
    raise Closed("the bakery", 6)


def raises_locked():
    raise ValueError("closed", threading.Lock())


def raises_from():
    try:
        raises_closed()
    except Closed as error:
        raise KeyError("bread") from error


def raises_group():
    raise ExceptionGroup("shops", [KeyError("bread"), Closed("the bakery", 6)])


def raises_nested():
    class Nested(Exception):
        pass

    raise Nested("no bread")


@pytest.mark.slow
async def test_unpicklable_exception_parts():
    with pytest.raises(Closed, match="the bakery is closed until 6") as closed:
        await in_process(raises_closed)()
    assert "unlocked" in closed.value.lock
    with pytest.raises(ValueError, match=r"closed.*unlocked"):
        await in_process(raises_locked)()
    with pytest.raises(KeyError, match="bread") as caught:
        await in_process(raises_from)()
    assert type(caught.value.__cause__) is Closed
    with pytest.RaisesGroup(KeyError, Closed):
        await in_process(raises_group)()
    with pytest.raises(RuntimeError, match="Nested: no bread"):
        await in_process(raises_nested)()


def logs(survives):
    log = logging.getLogger("shop")
    log.debug("resized")
    log.info("%s fig", 1, extra={"survives": survives, "lock": threading.Lock()})
    try:
        raises_closed()
    except Closed:
        log.exception("no bread")
    if not survives:
        os.kill(os.getpid(), KILL_SIGNAL)


@pytest.mark.slow
async def test_logs_arrive_from_dying_process(caplog):
    caplog.set_level(logging.INFO, "shop")
    async with open_memory_nodes("a@h") as (node,):
        with node.expose({("m", "f"): in_process(logs)}):
            await node.rpc("a@h", "m", "f", True)
            with pytest.raises(RemoteError, match="15" if WINDOWS else "SIGKILL"):
                await node.rpc("a@h", "m", "f", False)
    lines = [record for record in caplog.records if record.name == "shop"]
    assert [record.getMessage() for record in lines] == ["1 fig", "no bread"] * 2
    assert lines[0].survives
    assert "the bakery is closed until 6" in caplog.text


@pytest.mark.parametrize("function", [lambda: 1, raises_nested.__get__(threading.Lock())])
def test_unimportable_function_is_refused(function):
    with pytest.raises(ConfigurationError, match="at the top level of a module"):
        in_process(function)
    with pytest.raises(ConfigurationError, match="cannot be pickled"):
        in_process(partial(function))


@pytest.mark.slow
async def test_missing_main_guard_is_explained(tmp_path):
    file = tmp_path / "program.py"
    unguarded = "import trio\nfrom barnacle_trio import in_process\ntrio.run(in_process(ascii), 1)"
    file.write_text(unguarded)
    async with run_program(*PYTHON, file) as program:
        ended = await program.end(None)
    assert 'under `if __name__ == "__main__":`' in ended.err
    assert "TrioInternalError" not in ended.err


async def test_function_from_prompt_is_refused():
    typed = "from barnacle_trio import in_process\ndef f(): pass\nin_process(f)"
    async with run_program(*PYTHON, "-c", typed) as program:
        assert "is not defined in a file: define it with `def`" in (await program.end(None)).err


def start_child(how, file):
    """Start a child process that outlives this one, and wait for it."""
    if how != "system":
        child = multiprocessing.get_context(how).Process(target=compute, args=[file])
        child.start()
        child.join()
    else:
        os.system(f"echo $$ > {file}; exec sleep 600")  # noqa: S605


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        pytest.param("fork", marks=needs_posix("fork")),
        pytest.param("system", marks=needs_posix("sh")),
        "spawn",
    ],
)
async def test_cancel_does_not_wait_for_children(how, tmp_path):
    file = tmp_path / "pid"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(in_process(start_child), how, file)
        await until(lambda: file.exists() and file.read_text())
        nursery.cancel_scope.cancel()

    child = int(file.read_text())
    assert is_running(child)
    os.kill(child, KILL_SIGNAL)


def wait_for_file(file):
    while not file.exists():
        time.sleep(0.01)


@pytest.mark.slow
async def test_idle_process_exits(mock_clock, tmp_path):
    mock_clock.rate = 1
    first = await pid()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(in_process(wait_for_file), tmp_path / "proceed")
        await wait_all_tasks_blocked()
        mock_clock.jump(2 * process_pool.IDLE_TIMEOUT)  # A busy process stays.
        await wait_all_tasks_blocked()
        (tmp_path / "proceed").touch()
    assert await pid() == first

    mock_clock.jump(process_pool.IDLE_TIMEOUT)
    await until_gone(first)
    assert await pid() != first


@pytest.mark.slow
async def test_long_temp_directory(tmp_path, monkeypatch, caplog):
    directory = tmp_path / ("x" * 100)
    directory.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))

    await in_process(logging.warning)("from the worker")
    await until(lambda: "from the worker" in caplog.text)


@pytest.mark.parametrize("kind", ["UnicodeDecodeError", "SyntaxError", "ExceptionGroup"])
async def test_exception_keeps_text_and_frames(kind):
    with pytest.raises(Exception) as here:  # noqa: PT011 - compared below
        scripted.raise_error(kind)
    with pytest.raises(here.type) as there:
        await in_process(scripted.raise_error)(kind)

    assert str(there.value) == str(here.value)
    assert there.traceback[-1].name == "raise_error"
