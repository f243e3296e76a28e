"""Closing, garbage collection, exit, Ctrl-C and forks."""

import _thread
import copy
import json
import os
import pickle  # noqa: TID251 - only the tests' own pickles are loaded
import signal
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from barnacle_trio import blocking, local_epmd
from barnacle_trio.blocking._poller import Poller
from tests.blocking.programs import client_threads, wait_until
from tests.blocking.worker import COOKIE, count, double, hang, hang_on
from tests.support.lifetimes import tracking_resources
from tests.support.platforms import needs_posix
from tests.support.process import WAIT_TIMEOUT, send_signal

pytestmark = pytest.mark.real_time

PRELUDE = """
import atexit, os, sys, threading, time, warnings
from barnacle_trio import blocking
from tests.blocking.worker import count, double, hang

# Python warns about every fork in a program that has threads.
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
# A child inherits the object of the socket that reserves its parent's name, and never closes it.
warnings.filterwarnings("ignore", "unclosed .*family=1, type=2")
client = blocking.Client(connect_timeout=30)

def in_child(function):
    pid = os.fork()
    if pid == 0:
        function()
        sys.exit()
    assert os.waitpid(pid, 0)[1] == 0
"""

needs_fork = needs_posix("fork")


@pytest.fixture
def start_script(start_python, client_env):
    return lambda text: start_python("-X", "dev", "-c", PRELUDE + text)


def count_clients(observer, worker):
    """Return how many clients other than ``observer`` are connected to a worker."""
    return len(observer.rpc(worker.name, "worker", "peers")[b"hidden"]) - 1


def test_close_ends_calls_of_other_threads(worker, client):
    with ThreadPoolExecutor() as pool, client.stream(count, 10**9) as items:
        calls = [pool.submit(client.run, hang) for _ in range(3)]
        worker.wait_for("hang started", 3)
        client.close()

        assert not client_threads()
        for call in calls:
            assert isinstance(call.exception(), trio.ClosedResourceError)
        with pytest.raises(trio.ClosedResourceError):
            list(items)

    worker.wait_for("hang ended", 3)
    with pytest.raises(trio.ClosedResourceError, match="this client was closed"):
        client.run(double, 1)


def through_pickle(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301


@pytest.mark.parametrize("duplicate", [copy.copy, through_pickle])
def test_copy_of_a_used_client_has_its_own_connection(worker, client, duplicate):
    assert client.run(double, 1) == 2
    other = duplicate(client)
    assert other.run(double, 2) == 4
    assert count_clients(client, worker) == 1

    del other
    wait_until(lambda: len(client_threads()) == 1)
    assert client.run(double, 3) == 6

    client.close()
    with pytest.raises(trio.ClosedResourceError):
        duplicate(client).run(double, 1)


def test_stream_that_is_left_early_frees_its_unread_items(worker, client):
    def read_one():
        with client.stream(count, 10**9) as items:
            next(items)
            wait_until(lambda: items.operation._messages.qsize() > 2)
            return weakref.ref(items.operation)

    with tracking_resources():
        operation = read_one()
        wait_until(lambda: operation() is None)


def test_close_during_first_calls(worker):
    def call_until_closed(client):
        while True:
            client.run(double, 1)

    with ThreadPoolExecutor() as pool:
        for attempt in range(20):
            client = blocking.Client(local_epmd(), cookie=COOKIE)
            calls = [pool.submit(call_until_closed, client) for _ in range(3)]
            threading.Event().wait(attempt / 1000)
            client.close()
            for call in calls:
                assert isinstance(call.exception(), trio.ClosedResourceError)


def test_dropped_client_disconnects(worker, client):
    dropped = blocking.Client(local_epmd(), cookie=COOKIE)
    dropped.run(double, 1)
    assert count_clients(client, worker) == 1

    del dropped
    wait_until(lambda: count_clients(client, worker) == 0)


def test_open_stream_keeps_client_alive(worker):
    stream = blocking.Client(local_epmd(), cookie=COOKIE).stream(count, 100)
    with stream as items:
        assert len(list(items)) == 100


def test_leaving_block_wakes_reader_in_other_thread(worker, client):
    with ThreadPoolExecutor() as pool:
        with client.run_many(hang_on, [1]) as done:
            reader = pool.submit(list, done)
            worker.wait_for("hang started")

        try:
            assert isinstance(reader.exception(WAIT_TIMEOUT), trio.ClosedResourceError)
        finally:
            client.close()


def test_interrupted_iterator_does_not_look_complete(worker, client):
    def arguments():
        raise KeyboardInterrupt
        yield

    with client.run_many(double, arguments()) as done:
        with pytest.raises(KeyboardInterrupt):
            next(done)
        with pytest.raises(trio.ClosedResourceError, match="interrupted"):
            next(done)


@pytest.mark.slow
def test_exit_without_close(worker, start_script):
    script = start_script("""
atexit.register(lambda: print(client.run(double, 2)))
print(client.run(double, 1))
""")
    assert script.finish() == ["2", "4"]


@pytest.mark.slow
def test_export_at_exit_has_all_calls(worker, start_script):
    script = start_script("""
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import ConsoleMetricExporter, PeriodicExportingMetricReader
from barnacle_trio import metrics
from barnacle_trio._node.monitoring import metrics as node_metrics

def count_calls(data):
    exported = {metric.name: metric for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    points = exported["barnacle.function.calls"].data.data_points
    return f"{sum(point.value for point in points)}\\n"

node_metrics.READ_TIMEOUT = 30  # for a busy machine
reader = PeriodicExportingMetricReader(ConsoleMetricExporter(formatter=count_calls), 3_600_000)
metrics.observe(client, MeterProvider([reader]).get_meter("app"))
for number in range(5):
    client.run(double, number)
""")
    assert script.finish() == ["5"]


@pytest.mark.slow
def test_exit_ends_thread(worker, start_python, client_env):
    script = start_python("-c", """
import atexit, threading
atexit.register(lambda: print(any("client" in thread.name for thread in threading.enumerate())))
from barnacle_trio import blocking
from tests.blocking.worker import double
client = blocking.Client()
client.run(double, 1)
""")  # fmt: skip
    assert script.finish() == ["False"]


@pytest.mark.slow
def test_ctrl_c_cancels_call(worker, start_script):
    script = start_script("""
try:
    client.run(hang)
except KeyboardInterrupt:
    print(client.run(double, 21))
    time.sleep(100)
""")
    worker.wait_for("hang started")
    send_signal(script.process, signal.SIGINT)
    script.wait_for("42")
    worker.wait_for("hang ended")


def test_interrupt_that_does_not_wake_locks(worker, client):
    # This is how Ctrl-C arrives on Windows.
    def interrupt():
        worker.wait_for("hang started")
        _thread.interrupt_main()

    with ThreadPoolExecutor() as pool:
        pool.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.run(hang)

    worker.wait_for("hang ended")
    assert client.run(double, 1) == 2


@needs_fork
@pytest.mark.parametrize(
    "first_use",
    [pytest.param("", marks=pytest.mark.slow), "client.run(double, 0)"],
    ids=["before", "after"],
)
def test_fork(worker, start_script, first_use):
    script = start_script(f"""
{first_use}
def child():
    print(client.run(double, 1))
    in_child(lambda: print(client.run(double, 2)))
    client.close()

in_child(child)
in_child(lambda: None)
print(client.run(double, 3))
""")
    assert script.finish() == ["2", "4", "6"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "second_use",
    [
        "print(blocking.Client(strategy, connect_timeout=30).run(double, 21))",
        pytest.param("in_child(lambda: print(client.run(double, 21)))", marks=needs_fork),
    ],
    ids=["second client", "fork"],
)
def test_remember_is_shared_while_it_reads_its_file(worker, start_script, tmp_path, second_use):
    file = tmp_path / "nodes.json"
    file.write_text(json.dumps({"version": 1, "nodes": {worker.name: int(time.time())}}))
    file.chmod(0o600)
    script = start_script(f"""
import logging
from barnacle_trio import remember
from barnacle_trio.testing import ScriptedStrategy

def hang_at_first_read(event, arguments):
    if event == "open" and str(arguments[0]).endswith("nodes.json") and not reading.is_set():
        reading.set()
        time.sleep(600)

logging.disable()
reading = threading.Event()
sys.addaudithook(hang_at_first_read)
strategy = remember(ScriptedStrategy(OSError("the source is down")), {str(file)!r})
client = blocking.Client(strategy, connect_timeout=30)
client.rpc({worker.name!r}, "worker", "peers")
reading.wait()
{second_use}
""")
    assert script.finish() == ["42"]


@pytest.mark.slow
@needs_fork
def test_child_inherits_remembered_nodes(worker, start_script, tmp_path):
    file = tmp_path / "missing" / "nodes.json"
    script = start_script(f"""
import logging
from barnacle_trio import remember
from barnacle_trio.testing import ScriptedStrategy

logging.disable()
source = ScriptedStrategy([{worker.name!r}], OSError("the source is down"))
client = blocking.Client(remember(source, {str(file)!r}), connect_timeout=30)
client.run(double, 0)
in_child(lambda: print(client.run(double, 21)))
""")
    assert script.finish() == ["42"]


@pytest.mark.slow
@needs_fork
def test_fork_does_not_disturb_parent(worker, start_script):
    script = start_script("""
import gc
def child():
    global client
    try:
        next(items)
    except RuntimeError as error:
        print(error)
    del client
    gc.collect()

with client.stream(count, 10_000) as items:
    in_child(child)
    print(sum(1 for _ in items))
""")
    refusal, total = script.finish()
    assert "belongs to the parent" in refusal
    assert total == "10000"


@pytest.mark.slow
@needs_fork
def test_child_does_not_keep_connection_open(worker, client, start_script):
    script = start_script("""
client.run(double, 0)
pid = os.fork()
if pid:
    print(pid)
    os._exit(0)
time.sleep(100)
""")
    child = int(wait_until(lambda: script.lines)[0])
    try:
        # A connection that stayed open would be declared silent only after 10 seconds.
        client.rpc(worker.name, "worker", "peers")
        script.process.wait()
        wait_until(lambda: count_clients(client, worker) == 0, seconds=8)
    finally:
        os.kill(child, signal.SIGKILL)


@needs_fork
@pytest.mark.slow
def test_fork_while_threads_make_calls(worker, start_script):
    script = start_script("""
def keep_calling():
    while not stop.is_set():
        assert client.run(double, 1) == 2

client.run(double, 0)
stop = threading.Event()
threads = [threading.Thread(target=keep_calling) for _ in range(4)]
for thread in threads:
    thread.start()
for number in range(10):
    in_child(lambda: print(client.run(double, number)))
stop.set()
""")
    assert script.finish() == [str(2 * number) for number in range(10)]


@pytest.mark.slow
@needs_fork
def test_fork_while_client_imports_module(worker, start_script, tmp_path):
    # The library imports several modules at their first use, in the client's thread.
    (tmp_path / "slow_module.py").write_text(
        f"import __main__, time; __main__.importing.set(); time.sleep(0.5); NODE = {worker.name!r}"
    )
    script = start_script(f"""
sys.path.append({str(tmp_path)!r})
importing = threading.Event()

async def strategy(local):
    from slow_module import NODE
    return [NODE]

client = blocking.Client(strategy)
threading.Thread(target=client.run, args=(double, 0)).start()
importing.wait()
in_child(lambda: print(client.run(double, 1)))
print(client.run(double, 2))
""")
    assert [line for line in script.finish() if line.isdigit()] == ["2", "4"]


@pytest.mark.slow
@pytest.mark.parametrize("method", [pytest.param("fork", marks=needs_fork), "spawn"])
def test_multiprocessing(worker, start_python, client_env, tmp_path, method):
    (tmp_path / "pool.py").write_text(f"""{PRELUDE}
import multiprocessing

def work(number):
    return client.run(double, number)

if __name__ == "__main__":
    work(0)
    with multiprocessing.get_context("{method}").Pool(2) as pool:
        print(pool.map(work, range(4)), work(4))
""")
    assert start_python(tmp_path / "pool.py").finish() == ["[0, 2, 4, 6] 8"]


@pytest.mark.slow
@pytest.mark.parametrize("earlier", ["", "client.run(double, 1)"], ids=["unused", "used"])
def test_call_from_a_finalizer_at_exit_raises(worker, start_script, earlier):
    program = start_script(f"""
class Buffer:
    def __init__(self):
        self.flush = lambda client=client, function=double: client.run(function, 1)
    def __del__(self):
        self.flush()
buffer = Buffer()
{earlier}
""")
    assert any("called while Python is exiting" in line for line in program.finish())


def test_call_can_interrupt_a_call_of_the_main_thread(worker, client, monkeypatch):
    """A signal handler can run just before the loop is woken."""
    assert client.run(double, 1) == 2
    wake = Poller.wake
    results = []

    def interrupt_once(poller):
        if threading.current_thread() is threading.main_thread():
            monkeypatch.undo()
            results.append(client.run(double, 2))
        wake(poller)

    monkeypatch.setattr(Poller, "wake", interrupt_once)
    results.append(client.run(double, 3))
    assert results == [4, 6]
