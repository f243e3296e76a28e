"""`barnacle serve`, as a real process that gets real signals."""

import os
import queue
import re
import signal
import sys
from contextlib import AsyncExitStack
from textwrap import dedent

import psutil
import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    FixedPort,
    NodeName,
    NodeOptions,
    ProcessDown,
    RemoteError,
    local_epmd,
    open_barnacle,
    open_node,
)
from barnacle_trio._base.stop_signals import REPEATED_SIGNAL_SECONDS
from barnacle_trio.cli._console import CommandError
from barnacle_trio.cli._lifespan import Lifespan
from barnacle_trio.cli._modules import load_functions
from tests.blocking.programs import require_modules
from tests.cli import served
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import (
    assert_fails,
    barnacle,
    call_in_flight,
    command,
    environ,
    output,
    running,
    serving,
    tls_flags,
)
from tests.support.page_client import ask
from tests.support.platforms import needs_posix, needs_python_3_15, posix_signal
from tests.support.process import STOP_SIGNAL, run_program, send_signal, until, until_gone
from tests.support.programs import require_hosts
from tests.support.tls_lab import Lab

pytestmark = pytest.mark.real_time

MODULE = served.__name__
TOKEN = "t" * 32
LOOPS = ["trio", "asyncio"]


async def until_workers(node, function, names):
    async def are_listed():
        return await node.workers(function) == sorted(names)

    await until(are_listed)


# Which functions are served


@pytest.fixture
def write_modules(tmp_path, monkeypatch):
    """A function that writes importable modules, which all know `remote`."""
    monkeypatch.syspath_prepend(tmp_path)
    names = []

    def write(**sources):
        for name, source in sources.items():
            names.append(name)
            source = f"from barnacle_trio import remote\n{dedent(source)}"
            (tmp_path / f"{name}.py").write_text(source)

    yield write
    for name in names:
        sys.modules.pop(name, None)


API = """
    @remote
    def embed(): return "declaration"
    @remote(name="renamed")
    def rank(): return "rank"
    quick_rank = rank.options(timeout=1)
"""
WORKER = """
    import api
    from api import embed, rank
    model = embed.implement(lambda: "model")
    @remote
    def own(): return "own"

    class Lazy:
        @property
        def __class__(self): raise RuntimeError("outside of a request")
    request = Lazy()
"""


@pytest.mark.parametrize(
    ("targets", "expected"),
    [
        (["api"], {"embed": "declaration", "renamed": "rank"}),
        (["worker"], {"embed": "model", "own": "own"}),
        (["api", "worker"], {"embed": "model", "own": "own", "renamed": "rank"}),
        (["worker", "api", "api"], {"embed": "model", "own": "own", "renamed": "rank"}),
        (["worker:rank", "worker:model"], {"embed": "model", "renamed": "rank"}),
    ],
)
def test_chosen_functions(write_modules, targets, expected):
    write_modules(api=API, worker=WORKER)
    functions = load_functions(targets)
    assert [(function.name, function()) for function in functions] == sorted(expected.items())


def test_decorator_above_remote_is_kept(write_modules):
    require_modules("wrapt")
    write_modules(
        app="""
        import wrapt
        @remote
        def bare(): return "secret"
        checked = wrapt.decorator(lambda function, _, args, kwargs: "denied")(bare)
        """
    )
    assert [function() for function in load_functions(["app"])] == ["denied"]


@pytest.mark.parametrize(
    ("source", "target", "message"),
    [
        ("", "app", "app defines no remote functions: decorate"),
        ("from api import embed", "app", "as in app:embed"),
        ("from api import embed\ndef plain(): ...", "app:plain", r"\(it has: embed\)"),
        ("", "app_typo.tasks", "there is no module .* in the directory"),
        ("", "api.embed", "write api:embed"),
        ("", "email.typo", "email has no submodule typo .imported from .*__init__.py"),
        ("", "email", "it is a package"),
        ("from api import *\na = embed.implement(int)\nb = embed.implement(str)", "app", "several"),
    ],
)
def test_unusable_module(write_modules, source, target, message):
    write_modules(api=API, app=source)
    with pytest.raises(ConfigurationError, match=message):
        load_functions([target])


async def test_hidden_module_is_named(tmp_path):
    (tmp_path / "queue.py").touch()
    env = environ(PYTHONSAFEPATH="1")  # Like the command, unlike `python -m`.
    async with running("serve", "queue", cwd=tmp_path, env=env) as worker:
        result = await worker.end(None)
    assert_fails(result, 2, f"rename {tmp_path / 'queue.py'}", queue.__file__)


@pytest.mark.slow
async def test_thread_cannot_keep_a_failed_import_alive(write_modules, tmp_path):
    write_modules(app="import threading as t\nt.Thread(target=t.Event().wait).start()\n1 / 0")
    async with running("serve", "app", cwd=tmp_path) as worker:
        assert (await worker.end(None)).code == 1


async def test_gevent_is_refused(write_modules, tmp_path):
    require_modules("gevent")
    write_modules(api=API, app="from gevent import monkey\nmonkey.patch_all()\nfrom api import *")
    async with running("serve", "app:embed", cwd=tmp_path) as worker:
        result = await worker.end(None)
    assert result.code == 2
    assert "does not support gevent" in result.err


def test_lifespan_with_an_undefined_annotation(write_modules):
    write_modules(app="def lifespan() -> OnlyForTypeCheckers: ...")
    assert Lifespan.load("app:lifespan").function is sys.modules["app"].lifespan


@needs_python_3_15("lazy imports")
def test_lazily_imported_function(write_modules):
    write_modules(api=API, app="lazy from api import embed\nlazy from missing import broken")
    assert [function.name for function in load_functions(["app:embed"])] == ["embed"]
    with pytest.raises(CommandError, match="cannot import app:broken: ModuleNotFoundError"):
        load_functions(["app:broken"])
    with pytest.raises(CommandError, match="cannot import app:broken: ModuleNotFoundError"):
        Lifespan.load("app:broken")


@needs_python_3_15("lazy imports")
@pytest.mark.parametrize("prefix", ["lazy ", "__lazy_modules__ = ['bodies']\n"])
def test_lazily_imported_implementation_is_served(write_modules, prefix):
    write_modules(
        api=API,
        bodies="import api\nembed = api.embed.implement(lambda: 'body')",
        app=f"lazy from api import rank\n{prefix}from bodies import embed",
    )
    assert [function.implementation() for function in load_functions(["app"])] == ["body"]


@needs_python_3_15("lazy imports")
def test_lazily_imported_modules_stay_unloaded(write_modules):
    write_modules(large="", huge="", app=f"lazy import large, huge as alias\n{dedent(API)}")
    assert load_functions(["app"])
    assert not {"large", "huge"} & sys.modules.keys()


@needs_python_3_15("lazy imports")
def test_conditional_lazy_import_stays_unloaded(write_modules):
    write_modules(large="", app=f"if True:\n    lazy import large\n{dedent(API)}")
    assert load_functions(["app"])
    assert "large" not in sys.modules


@needs_python_3_15("lazy imports")
@pytest.mark.parametrize("line", ["import missing_dependency", "raise SystemExit(0)"])
def test_lazy_import_that_fails_is_reported(write_modules, caplog, line):
    write_modules(gpu=line, app=f"lazy from gpu import train\n{dedent(API)}")
    assert [function.name for function in load_functions(["app"])] == ["embed", "renamed"]
    [message] = caplog.messages
    assert message.startswith("cannot import app:train, so it is not served")


@pytest.mark.parametrize("line", ["import missing_dependency", "raise SystemExit(0)", "def ("])
async def test_import_error_shows_the_users_traceback(write_modules, tmp_path, line):
    write_modules(app=line)
    async with running("serve", "app", cwd=tmp_path) as worker:
        result = await worker.end(None)
    assert result.code == 1
    assert re.findall(r'File "(.*)"', result.err) == [str(tmp_path / "app.py")]
    assert result.err.splitlines()[-1].startswith("barnacle: cannot import app: ")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "expected a MODULE"),
        (["app/tasks.py"], "write app.tasks"),
        (["app:"], "expected MODULE or MODULE:FUNCTION"),
        # These are refused before the module is imported, or found to be missing.
        (["app", "--grace", "inf"], "--grace must be a finite number"),
        (["app", "--max-concurrent", "4"], "FUNCTION=N"),
        (["app", "--max-concurrent", "f=0"], "FUNCTION=N"),
        (["app", "--strategy", "nonsense"], "nonsense"),
        (["app", "--name", "no_host"], "no_host"),
        (["app", "--page", "4370"], "HOST:PORT"),
        (["app", "--page", "example.org:80"], "such as 0.0.0.0, or [::] for IPv6"),
        # The module might have set the token.
        ([MODULE, "--page", "0.0.0.0:4370"], "set BARNACLE_PAGE_TOKEN"),
        ([MODULE, "--max-concurrent", "typo=2"], "which is not served"),
    ],
)
async def test_bad_arguments(arguments, message):
    assert_fails(await barnacle("serve", *arguments), 2, message)


# The node and its options


async def test_workers_get_unique_names_and_find_local_nodes():
    async with (
        open_node(unique("peer"), cookie=COOKIE) as peer,
        serving(f"{MODULE}:move", f"{MODULE}:count") as first,
        serving(f"{MODULE}:move") as second,
    ):
        assert first.lines[0].endswith(f" serves count, move (pid {first.process.pid})")
        assert first.name.endswith("@127.0.0.1")
        assert first.name != second.name
        await until_workers(peer, served.move, [first.name, second.name])
        assert await peer.run(served.move, served.Point(1)) == served.Point(2)


async def test_environment_sets_name_and_strategy():
    name = unique("named")
    async with (
        open_node(unique("listed"), cookie=COOKIE) as listed,
        open_node(unique("other"), cookie=COOKIE) as other,
    ):
        env = environ(BARNACLE_NAME=name, BARNACLE_STRATEGY=f"epmd:{listed.name}")
        async with serving(MODULE, env=env):
            await listed.nodes.wait_value(frozenset({name}))
            assert not other.nodes.value


async def test_module_may_set_variables(write_modules, tmp_path):
    async with open_node(unique("listed"), cookie=COOKIE, hidden=True) as listed:
        variables = {"BARNACLE_STRATEGY": f"epmd:{listed.name}", "BARNACLE_PAGE_TOKEN": TOKEN}
        write_modules(api=API, app=f"import os\nfrom api import *\nos.environ |= {variables}")
        async with serving("app:embed", "--page", "127.0.0.1:0", "-v", cwd=tmp_path) as worker:
            port = int((await worker.line("the page is at")).rpartition(":")[2])
            assert (await ask(port, "/metrics")).status == 401
            await worker.wait(lambda: listed.name in worker.err)


async def test_module_may_change_the_directory(write_modules, tmp_path):
    write_modules(api=API, app="import os\nfrom api import *\nos.chdir('/')")
    async with open_node(unique("listed"), cookie="another cookie") as listed:
        (tmp_path / "cookie").write_text("another cookie")
        (tmp_path / "nodes").write_text(listed.name)
        options = ("--cookie-file", "cookie", "--strategy", "node-file:nodes")
        async with serving("app:embed", *options, cwd=tmp_path) as worker:
            await listed.nodes.wait_value(frozenset({worker.name}))


@pytest.mark.slow
@pytest.mark.parametrize("code", ["", "os.chdir('/')"])
async def test_files_in_home_folder(tmp_path, write_modules, code):
    write_modules(api=API, app=f"import os\nfrom api import *\n{code}")
    (tmp_path / "home").mkdir()
    env = environ(home=tmp_path / "home")
    (tmp_path / "home/cookie").write_text("another cookie")
    async with open_node(unique("listed"), cookie="another cookie") as listed:
        options = ("--cookie-file=~/cookie", f"--strategy=epmd:{listed.name}")
        async with serving("app:embed", *options, cwd=tmp_path, env=env) as worker:
            await listed.nodes.wait_value(frozenset({worker.name}))


@pytest.mark.slow
async def test_only_a_worker_with_a_strategy_warns_that_it_is_alone(port):
    name = unique("lonely")
    async with (
        serving(MODULE, "--fixed-port", port) as single,
        serving(MODULE, "--name", name, "--strategy", f"epmd:{name}") as lonely,
    ):
        await lonely.wait(lambda: "is alone" in lonely.err)
        assert (await single.end()).err == ""


async def test_tls_and_fixed_port(tmp_path, port):
    tls = Lab(tmp_path).options()
    dials_only = NodeOptions(name=NodeName(unique("caller")), listens=False)
    async with (
        serving(MODULE, "--fixed-port", port, *tls_flags(tls)) as worker,
        open_node(dials_only, cookie=COOKIE, tls=tls, epmd=FixedPort(port)) as node,
    ):
        point = await node.run(served.move.options(node=worker.name), served.Point(1))
        result = await worker.end()
    assert (point.x, result.code, result.err) == (2, 0, "")


async def test_async_functions_run_on_asyncio(caller):
    async with serving(MODULE, "--loop", "asyncio") as worker:
        assert await caller.run(served.loop_name.options(node=worker.name)) == "Task"


@pytest.mark.parametrize("loop", LOOPS)
async def test_functions_can_call_each_other(caller, loop):
    async with serving(MODULE, "--loop", loop) as worker:
        function = served.move_from_thread.options(node=worker.name)
        assert await caller.run(function, served.Point(0)) == served.Point(2)


async def test_max_concurrent(caller, gate):
    async with (
        serving(MODULE, "--max-concurrent", "wait_in_thread=2") as worker,
        call_in_flight(caller, worker, served.wait_in_thread, gate),
        call_in_flight(caller, worker, served.wait_in_thread, gate),
    ):
        gate.touch()


async def test_errors_are_logged_with_tracebacks(caller):
    async with serving(MODULE) as worker:
        with pytest.raises(RemoteError):
            await caller.run(served.fail.options(node=worker.name))
        await worker.wait(lambda: "raise KeyError" in worker.err)


async def test_control_characters_stay_text(write_modules, tmp_path):
    write_modules(
        app=r"""
        import logging
        @remote(name="red\x1b[31m")
        def red(): ...
        @remote
        def parse(): logging.error("cannot parse %s", "\x1b[32m\nFORGED")
        """
    )
    async with serving("app", cwd=tmp_path) as worker:
        await output("call", "parse", "--node", worker.name)
        result = await worker.end()
    assert r"red\x1b[31m" in result.out
    assert result.err.endswith("cannot parse \\x1b[32m\n  FORGED\n")


REPORT_IMPORTS = """
    import sys
    from barnacle_trio._node.monitoring import watchdog

    def report(event, arguments):
        if event == "import" and watchdog._monitors:
            print(arguments[0], file=sys.stderr)

    sys.addaudithook(report)
    @remote
    def nothing():
        pass
"""


async def test_nothing_is_imported_while_the_node_is_open(write_modules, tmp_path):
    write_modules(app=REPORT_IMPORTS)
    async with serving("app", "--page", "127.0.0.1:0", cwd=tmp_path) as worker:
        log = (await worker.end()).err
    assert not log, log


# The page


async def test_page_metrics_and_readiness(caller, gate):
    env = environ(BARNACLE_PAGE_TOKEN=TOKEN)
    probe = {"Host": "pod.example.org"}
    async with serving(MODULE, "--page", "127.0.0.1:0", env=env) as worker:
        port = int((await worker.line("the page is at")).rpartition(":")[2])
        ready = await ask(port, "/ready", headers=probe)
        assert (ready.status, ready.text) == (200, "Ready.\n")
        assert (await ask(port, "/metrics")).status == 401
        assert (await ask(port, "/metrics", headers=probe)).status == 403
        metrics = await ask(port, "/metrics", headers={"Authorization": f"Bearer {TOKEN}"})
        assert "barnacle_peers" in metrics.text

        async with call_in_flight(caller, worker, served.wait_in_thread, gate):
            send_signal(worker.process, STOP_SIGNAL)
            await worker.line("leaving")
            assert (await ask(port, "/ready", headers=probe)).status == 503
            gate.touch()
        result = await worker.end(None)
    assert TOKEN not in result.out + result.err


async def test_short_token_is_refused():
    env = environ(BARNACLE_PAGE_TOKEN="hunter2")
    result = await barnacle("serve", MODULE, "--page", "localhost:0", env=env)
    assert_fails(result, 2, "BARNACLE_PAGE_TOKEN", "32 characters")
    assert "hunter2" not in result.err


# Shutting down


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("number", [posix_signal("SIGTERM"), signal.SIGINT])
async def test_signal_lets_the_running_call_finish(caller, gate, loop, number):
    async with serving(MODULE, "--loop", loop, "--grace", 60) as worker:
        async with call_in_flight(caller, worker, served.wait_in_thread, gate) as outcome:
            send_signal(worker.process, number)
            await worker.line("leaving")
            await until_workers(caller, served.wait_in_thread, [])
            gate.touch()
        result = await worker.end(None)
    assert outcome == [worker.process.pid]
    assert (result.code, result.err) == (0, "")
    assert result.out.endswith("left\n")


@pytest.mark.slow
@needs_posix("signals for all processes of a service")
@pytest.mark.parametrize(("loop", "number"), [("trio", signal.SIGINT), ("asyncio", signal.SIGTERM)])
async def test_call_in_process_survives_a_signal_to_all_processes(caller, gate, loop, number):
    async with serving(MODULE, "--loop", loop, "--grace", 60) as worker:
        async with call_in_flight(caller, worker, served.wait_in_process, gate) as outcome:
            children = [child.pid for child in psutil.Process(worker.process.pid).children()]
            for pid in (worker.process.pid, *children):
                os.kill(pid, number)
            await worker.line("leaving")
            gate.touch()
        result = await worker.end(None)
    assert outcome == [worker.busy_pid]
    assert worker.busy_pid in children
    assert (result.code, result.err) == (0, "")
    await until_gone(*children)


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("function", [served.wait_in_thread, served.block_loop], ids=repr)
async def test_stuck_function_is_named_and_left_behind(caller, gate, loop, function):
    async with (
        serving(MODULE, "--loop", loop, "--grace", 0.1) as worker,
        call_in_flight(caller, worker, function, gate) as outcome,
    ):
        result = await worker.end()
    assert isinstance(outcome[0], (ProcessDown, RemoteError))
    assert result.code == 1
    assert re.search(f"exiting by force.*{function.name}", result.err)


@pytest.mark.slow
@needs_posix("dup2 of a pipe")
async def test_full_stderr_does_not_prevent_the_exit(caller, gate):
    async with (
        serving(MODULE, "--grace", 0.1) as worker,
        call_in_flight(caller, worker, served.fill_stderr, gate),
    ):
        assert (await worker.end()).code == 1


@pytest.mark.slow
async def test_stuck_stream_is_named(caller, gate):
    async with (
        serving(MODULE, "--grace", 0.1) as worker,
        caller.stream(served.wait_in_stream.options(node=worker.name), str(gate)),
    ):
        await worker.line("waiting in")
        result = await worker.end()
    assert result.code == 1
    assert re.search("exiting by force.*Still running: wait_in_stream", result.err)


@pytest.mark.slow
async def test_stuck_process_is_killed(caller, gate):
    async with (
        serving(MODULE, "--grace", 0.1) as worker,
        call_in_flight(caller, worker, served.wait_in_process, gate),
    ):
        result = await worker.end()
    assert result.code == 0
    assert "wait_in_process" in result.err
    await until_gone(worker.busy_pid)


@pytest.mark.slow
async def test_thread_of_the_program_cannot_delay_the_exit(caller):
    async with serving(MODULE, "--grace", 0) as worker:
        await caller.run(served.leave_thread_behind.options(node=worker.name))
        result = await worker.end()
    assert result.code == 1
    assert "a thread or an exit handler" in result.err


@pytest.mark.slow
async def test_exits_although_a_function_holds_the_interpreter_lock(caller, gate):
    async with (
        serving(MODULE, "--grace", 1) as worker,
        call_in_flight(caller, worker, served.hold_interpreter_lock, gate),
    ):
        send_signal(worker.process, STOP_SIGNAL)
        await worker.line("leaving")
        gate.touch()
        result = await worker.end(None)
    assert result.code == 1
    assert "in hold_interpreter_lock" in result.err


async def end_with_second_signal(worker):
    send_signal(worker.process, STOP_SIGNAL)
    await worker.line("leaving")
    await trio.sleep(REPEATED_SIGNAL_SECONDS)
    return await worker.end(signal.SIGINT)


@pytest.mark.parametrize("loop", LOOPS)
async def test_second_signal_ends_the_process(caller, gate, loop):
    async with (
        serving(MODULE, "--loop", loop, "--grace", 600) as worker,
        call_in_flight(caller, worker, served.wait_in_thread, gate),
    ):
        assert (await end_with_second_signal(worker)).code == 130


@pytest.mark.slow
@needs_posix("the C function sleep")
async def test_second_signal_kills_a_process_in_c_code(caller, gate):
    async with (
        serving(MODULE, "--grace", 600) as worker,
        call_in_flight(caller, worker, served.hold_interpreter_lock_in_process, gate),
    ):
        assert (await end_with_second_signal(worker)).code == 130
        await until_gone(worker.busy_pid)


@pytest.mark.slow
@needs_posix("the C function sleep")
@pytest.mark.parametrize("functions", [["block_loop"], ["fill_stderr", "block_loop"]], ids="+".join)
async def test_forced_exit_kills_a_process_in_c_code(caller, gate, functions):
    async with serving(MODULE, "--grace", 0.1) as worker, AsyncExitStack() as calls:
        pids = []
        for name in ["hold_interpreter_lock_in_process", *functions]:
            function = getattr(served, name)
            await calls.enter_async_context(call_in_flight(caller, worker, function, gate))
            pids.append(worker.busy_pid)

        assert (await worker.end()).code == 1
        await until_gone(*pids)


@pytest.mark.slow
async def test_forced_exit_survives_an_error_while_it_kills():
    source = """
        from barnacle_trio.cli import _shutdown
        _shutdown.kill_remaining_processes = lambda: 1 / 0
        _shutdown._exit_now(130)
    """
    async with run_program(sys.executable, "-c", dedent(source)) as program:
        assert (await program.end(None)).code == 130


WAIT_FOREVER = """
    import trio

    @remote
    async def wait_forever():
        print("sleeping", flush=True)
        await trio.sleep_forever()
"""


async def test_second_signal_imports_nothing(write_modules, tmp_path):
    """An import could wait for a lock that a stuck thread holds."""
    write_modules(app=REPORT_IMPORTS + WAIT_FOREVER)
    async with (
        serving("app", "--grace", 600, cwd=tmp_path) as worker,
        running("call", "wait_forever", "--node", worker.name),
    ):
        await worker.line("sleeping")
        result = await end_with_second_signal(worker)
    assert (result.code, result.err) == (130, "")


@needs_posix("a process that signals itself")
async def test_forwarded_signal_counts_once(caller):
    async with serving(MODULE) as worker:
        await caller.run(served.signal_twice.options(node=worker.name))
        assert (await worker.end(None)).code == 0


@needs_posix("fork")
@pytest.mark.parametrize("loop", LOOPS)
async def test_forked_child_can_be_terminated(caller, loop):
    async with serving(MODULE, "--loop", loop) as worker:
        assert await caller.run(served.terminate_child.options(node=worker.name)) == -signal.SIGTERM


async def test_warns_that_the_programs_handler_is_replaced(write_modules, tmp_path):
    write_modules(
        api=API, app="from api import *\nfrom signal import *\nsignal(SIGTERM, lambda *_: None)"
    )
    async with serving("app:embed", cwd=tmp_path) as worker:
        result = await worker.end()
    assert result.code == 0
    assert re.fullmatch(".*replaced the program's handler for SIGTERM.*--lifespan\n", result.err)


async def test_drains_although_its_output_is_closed(caller, gate):
    async with serving(MODULE, "--grace", 60) as worker:
        async with call_in_flight(caller, worker, served.wait_in_thread, gate) as outcome:
            await worker.process.stdout.aclose()
            send_signal(worker.process, STOP_SIGNAL)
            await until_workers(caller, served.wait_in_thread, [])
            gate.touch()
        assert (await worker.end(None)).code == 0
    assert outcome == [worker.process.pid]


async def test_signal_while_waiting_for_the_name(caller, gate):
    async with (
        serving(MODULE, "--grace", 600) as old,
        call_in_flight(caller, old, served.wait_in_thread, gate),
    ):
        send_signal(old.process, STOP_SIGNAL)
        await until_workers(caller, served.wait_in_thread, [])
        async with running("serve", MODULE, "--name", old.name, "--grace", 600, "-v") as new:
            await new.wait(lambda: "waiting" in new.err)
            result = await new.end()
        gate.touch()
    assert (result.code, result.out) == (0, "")


@pytest.mark.slow
async def test_rolling_restart_loses_no_call():
    results = []

    async def call_repeatedly():
        while True:
            results.append(await node.run(served.move, served.Point(0)))

    async with (
        open_node(unique("web"), cookie=COOKIE) as node,
        open_barnacle(local_epmd(), node),
        trio.open_nursery() as nursery,
        serving(MODULE) as old,
    ):
        for _ in range(8):
            nursery.start_soon(call_repeatedly)
        await until(lambda: len(results) > 50)
        async with serving(MODULE):
            assert (await old.end()).code == 0
            results.clear()
            await until(lambda: len(results) > 50)
            nursery.cancel_scope.cancel()


@pytest.mark.slow
@needs_posix("SIGSEGV")
async def test_crash_in_c_code_logs_the_stack(write_modules, tmp_path):
    write_modules(
        codec="""
        import ctypes, resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        def decode(): ctypes.string_at(0)
        decode()
        """
    )
    env = environ(PYTHONFAULTHANDLER="", PYTHONDEVMODE="")  # `running` would pass `-X dev`.
    async with run_program(*command("serve", "codec"), cwd=tmp_path, env=env) as worker:
        assert "in decode" in (await worker.end(None)).err


def as_process_1(*arguments, **options):
    require_hosts()
    namespace = ("unshare", "--pid", "--kill-child")
    return run_program(*namespace, *command("serve", *arguments), env=environ(), **options)


@pytest.mark.needs_hosts
@pytest.mark.parametrize("function", [served.wait_in_thread, served.wait_in_process], ids=repr)
async def test_drains_as_process_1(caller, gate, function):
    async with as_process_1(MODULE, "--grace", 60) as worker:
        worker.name = (await worker.line("(pid 1)")).split()[1]
        [process_1] = psutil.Process(worker.process.pid).children()
        async with call_in_flight(caller, worker, function, gate) as outcome:
            process_1.terminate()
            await worker.line("leaving")
            gate.touch()
        result = await worker.end(None)
    assert (outcome, result.code, result.err) == ([worker.busy_pid], 0, "")


@pytest.mark.needs_hosts
async def test_process_1_can_be_stopped_while_it_imports(write_modules, tmp_path):
    write_modules(model="import time\nprint('loading')\ntime.sleep(600)")
    async with as_process_1("model", cwd=tmp_path) as worker:
        await worker.line("loading")
        psutil.Process(worker.process.pid).children()[0].terminate()
        assert (await worker.end(None)).code == 128 + signal.SIGTERM
