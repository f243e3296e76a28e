"""The client inside real web servers, under gevent and eventlet, and in a real Jupyter kernel."""

import json
import shutil
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection

import psutil
import pytest
import trio

from tests.blocking.programs import require_modules
from tests.support.page_client import ask
from tests.support.process import ROOT, WAIT_TIMEOUT, run_program
from tests.support.programs import skip_unless_ci

pytestmark = pytest.mark.slow


@pytest.mark.skipif(sys.platform == "win32", reason="gunicorn needs POSIX")
@pytest.mark.parametrize("framework", ["flask", "django"])
@pytest.mark.parametrize(
    ("flags", "warm"),
    [((), ""), (("--preload",), ""), (("--preload", "--threads=4"), "1")],
    ids=["plain", "preload", "preload and call"],
)
def test_gunicorn(worker, start_python, client_env, port, tmp_path, framework, flags, warm):
    require_modules("gunicorn", framework)

    def get(number):
        with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)) as connection:
            connection.request("GET", f"/double/{number}")
            return json.load(connection.getresponse())

    # gunicorn replaces each of its processes after a few requests, so it keeps forking.
    server = start_python(
        *("-m", "gunicorn", "--workers=2", "--max-requests=10", f"--bind=127.0.0.1:{port}"),
        *(*flags, f"tests.blocking.{framework}_app:app"),
        WARM=warm,
        HOME=str(tmp_path),
    )
    try:
        server.wait_for("Listening at")
        with ThreadPoolExecutor(4) as pool:
            replies = list(pool.map(get, range(40)))
    finally:
        server.process.terminate()
        output = "\n".join(server.finish())

    assert [reply["result"] for reply in replies] == list(range(0, 80, 2))
    assert len({reply["pid"] for reply in replies}) > 2
    assert "Traceback" not in output


@pytest.fixture
def uwsgi():
    """The uWSGI that pip has built for this Python."""
    path = shutil.which("uwsgi", path=sysconfig.get_path("scripts"))
    return path or skip_unless_ci("it needs uwsgi (pip install uwsgi)")


@pytest.mark.parametrize(
    ("flags", "warm", "advice"),
    [((), "1", "--lazy-apps"), ((), "", None), (("--lazy-apps",), "1", None)],
    ids=["call before fork", "defaults", "lazy apps"],
)
async def test_uwsgi(uwsgi, worker, client_env, port, flags, warm, advice):
    command = (uwsgi, "--master", "--http-socket", f"127.0.0.1:{port}", "--die-on-term", *flags)
    async with run_program(
        *command,
        *("--module", "tests.blocking.wsgi_app"),
        PYTHONPATH=str(ROOT),
        WARM=warm,
    ) as server:
        await server.wait(lambda: "spawned uWSGI worker" in server.err)
        processes = psutil.Process(server.process.pid).children()
        try:
            if advice is None:
                assert (await ask(port)).text == "42"
                assert "Run uWSGI with" not in server.err
            else:  # The request itself may fail or hang, which is what the warning is about.
                async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                    await stream.send_all(b"GET / HTTP/1.0\r\n\r\n")
                    await server.wait(lambda: f"Run uWSGI with {advice}" in server.err)
        finally:
            with trio.CancelScope(shield=True):
                await server.kill()
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()


@pytest.mark.parametrize(
    ("library", "patch"),
    [
        ("gevent", "import gevent.monkey; gevent.monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
)
@pytest.mark.parametrize("is_patched_first", [True, False])
def test_green_threads_are_refused(start_python, client_env, library, patch, is_patched_first):
    require_modules(library)
    steps = [patch, "from barnacle_trio import blocking; from tests.blocking.worker import double"]
    if not is_patched_first:  # as with `gunicorn --preload`
        steps.reverse()
    program = start_python("-c", "\n".join([*steps, "blocking.Client().run(double, 1)"]))
    program.wait_for(f"ConfigurationError: blocking.Client does not support {library}")


def test_gevent_without_patches(worker, start_python, client_env):
    require_modules("gevent")
    source = """import gevent.monkey
from barnacle_trio import blocking
from tests.blocking.worker import double
print(blocking.Client(connect_timeout=30).run(double, 21))"""
    assert start_python("-c", source).finish() == ["42"]


def test_notebook(worker, start_python, client_env, tmp_path):
    require_modules("ipykernel")
    trigger = tmp_path / "interrupt"
    folders = dict.fromkeys(("IPYTHONDIR", "JUPYTER_DATA_DIR"), str(tmp_path))
    notebook = start_python("-m", "tests.blocking.notebook", trigger, **folders)

    notebook.wait_for("one client")
    worker.wait_for("hang started")
    trigger.touch()

    printed = [line.removeprefix("cell: ") for line in notebook.finish() if "cell: " in line]
    assert printed == ["42", "42", "one client", "KeyboardInterrupt", "2"]
    worker.wait_for("hang ended")
