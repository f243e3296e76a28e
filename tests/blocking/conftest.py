import pytest

from barnacle_trio import blocking, local_epmd
from tests.blocking.programs import ForkedPython, Python, client_threads, wait_until
from tests.blocking.worker import COOKIE
from tests.support.beam import unique
from tests.support.platforms import LINUX


@pytest.fixture(autouse=True)
def _isolate(monkeypatch):
    """Hide the developer's settings, and check that no client outlives its test."""
    for variable in ("BARNACLE_NAME", "BARNACLE_COOKIE", "BARNACLE_STRATEGY"):
        monkeypatch.delenv(variable, raising=False)
    yield
    wait_until(lambda: not client_threads())


@pytest.fixture
def start_python():
    """A function that starts a Python program, which is killed after the test."""
    programs = []

    def start(*arguments, kind=Python, **env):
        programs.append(kind(*arguments, **env))
        return programs[-1]

    yield start
    for program in programs:
        program.kill()


@pytest.fixture
def start_worker(start_python):
    """A function that starts a worker, and waits until it serves its functions."""

    def start(name=None, *tls_files):
        name = name or unique("worker")
        kind = ForkedPython if LINUX else Python
        program = start_python("-m", "tests.blocking.worker", name, *tls_files, kind=kind)
        program.name = name
        program.wait_for("ready")
        return program

    return start


@pytest.fixture
def worker(start_worker):
    return start_worker()


@pytest.fixture
def client():
    with blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=30) as client:
        yield client


@pytest.fixture
def client_env(monkeypatch):
    """Configure clients through the environment, in this process and in those that it starts."""
    monkeypatch.setenv("BARNACLE_STRATEGY", "local-epmd")
    monkeypatch.setenv("BARNACLE_COOKIE", COOKIE)
