"""Follow the README and the tutorial step by step, with real processes."""

import os
import re
import shlex
import signal
import sys
from contextlib import AsyncExitStack

import pytest
import trio

from tests.lab.network import open_lan
from tests.support.cli_lab import run_python
from tests.support.elixir import elixir_environment
from tests.support.pages import PAGES, blocks, normalize
from tests.support.platforms import needs_posix
from tests.support.process import ROOT, WAIT_TIMEOUT, run_program

pytestmark = pytest.mark.real_time

TUTORIAL = "docs/tutorial.md"


class Reader:
    """Saves the programs of a page in a folder, and runs the commands that the page gives."""

    def __init__(self, page, folder):
        self.page = page
        self.folder = folder
        self.env = {**os.environ, "PYTHONUNBUFFERED": "1", "TZ": "UTC"}
        self.programs = [
            block for block in blocks("python") if block.page == page and block.file_name
        ]
        self.save(reversed(self.programs))  # If a file has two versions, start with the first.

    def save(self, programs):
        for block in programs:
            (self.folder / block.file_name).write_text(block.text, encoding="utf-8")

    def block(self, file_name):
        return next(block for block in self.programs if block.file_name == file_name)

    def python(self, *arguments, terminal=False, **variables):
        env = {**self.env, **variables}
        return run_python(*arguments, cwd=self.folder, env=env, terminal=terminal)

    def start(self, command):
        """Start a ``python`` or ``barnacle`` command, which must be on the page."""
        assert command in PAGES[self.page]
        program, *arguments = shlex.split(command)
        return self.python(*(["-m", "barnacle_trio"] if program == "barnacle" else []), *arguments)

    def serve(self, module, name):
        return self.start(f"barnacle serve {module} --name {name}@127.0.0.1 --cookie my_cookie")

    async def check_output(self, running, file_name):
        async with running as program:
            result = await program.end(None)
        assert (result.code, result.out) == (0, self.block(file_name).prints), result.err

    async def status(self):
        """Run the page's ``barnacle status`` command, and return the lines that it prints."""
        pattern = r"BARNACLE_COOKIE=(\w+) \S*barnacle status ([\w@.]+)"
        cookie, node = re.search(pattern, PAGES[self.page]).groups()
        command = ("-m", "barnacle_trio", "status", node)
        async with self.python(*command, terminal=True, BARNACLE_COOKIE=cookie) as program:
            result = await program.end(None)
        return result.out.splitlines()


@pytest.fixture
def readme(tmp_path):
    return Reader("README.md", tmp_path)


@pytest.fixture
def tutorial(tmp_path):
    return Reader(TUTORIAL, tmp_path)


async def test_readme_cluster_heals(readme):
    (commands,) = (block for block in blocks("sh") if "hello.py" in block.text)
    async with readme.start("python hello.py ann") as ann:
        async with readme.start("python hello.py bob") as bob:
            await ann.line("up: bob@127.0.0.1")
            await bob.line("up: ann@127.0.0.1")
            status = await readme.status()
            with trio.fail_after(WAIT_TIMEOUT):
                # After a late reply to the first probe, bob is "slow" until the next probe.
                while any(line.startswith("slow ") for line in status):
                    await trio.sleep(1)
                    status = await readme.status()

            shown = commands.prints.splitlines()
            assert list(map(normalize, status)) == list(map(normalize, shown))
            await bob.kill()

        await ann.line("down: bob@127.0.0.1 lost")
        async with readme.start("python hello.py bob"):
            await ann.wait(lambda: ann.lines.count("up: bob@127.0.0.1") == 2)


@pytest.mark.parametrize("ending", ["shutdown()", "drain()"])
async def test_readme_listener_ends_with_barnacle(readme, ending):
    program = readme.block("hello.py").text.replace(
        "listener=listener),", "listener=listener) as b,"
    )
    program = program.replace("        async for", f"        await b.{ending}\n        async for")
    (readme.folder / "hello.py").write_text(program, encoding="utf-8")
    async with readme.start("python hello.py ann") as ann:
        result = await ann.end(None)
    assert (result.code, result.err) == (0, "")


async def test_readme_supervised_service_and_control(readme):
    async with readme.python("service.py") as service:
        await service.line("connected:")
        async with readme.python("control.py") as control:
            result = await control.end(None)
        assert (result.code, result.out, result.err) == (0, "connected: service@127.0.0.1\n", "")

        async with readme.start("python hello.py ann"):
            await service.line("connected: ann@127.0.0.1")


@pytest.mark.slow
async def test_readme_feeds_move(readme):
    async with readme.python("feeds.py", "ann") as ann:
        await ann.wait(lambda: len(set(ann.lines)) == 3)
        async with readme.python("feeds.py", "bob") as bob:
            await bob.line("polling")
            assert 0 < len(set(bob.lines)) < 3
            await ann.kill()
            await bob.wait(lambda: set(bob.lines) == set(ann.lines))


async def test_readme_call_from_python(readme):
    async with readme.serve("pricing", "pricing"):
        await readme.check_output(readme.python("checkout.py"), "checkout.py")


@pytest.mark.slow
async def test_readme_balance_outlives_its_worker(readme):
    async with readme.start("barnacle store create sqlite:bank.db") as creation:
        assert (await creation.end(None)).code == 0

    serve = "barnacle serve bank --store sqlite:bank.db --cookie my_cookie"
    for balance in (500, 1000):
        async with readme.start(serve) as worker:
            await worker.line(" serves ")
            async with readme.start("python bank.py") as client:
                result = await client.end(None)
            assert (result.code, result.out) == (0, f"{balance}\n"), result.err
            await worker.kill()


async def test_readme_call_from_elixir(readme):
    env = elixir_environment(extra=False)
    (session,) = (block.text for block in blocks("elixir") if block.page == "README.md")
    call, shown = session.removeprefix("iex> ").splitlines()
    flags = re.search(r"`iex (--name .*?)`", PAGES["README.md"])[1].split()
    flags += ["--erl", "-start_epmd false"]  # On macOS, that epmd would outlive the test.
    flags += ["--erl", "-boot no_dot_erlang"]
    command = ("elixir", *flags, "-e", f"IO.inspect({call} == {shown})")

    async with readme.serve("pricing", "pricing"):
        await readme.check_output(readme.python("checkout.py"), "checkout.py")  # It is up now.
        async with run_program(*command, env=env) as elixir:
            result = await elixir.end(None)

    assert result.out == "true\n", result


@pytest.mark.slow
@needs_posix("SIGINT")
async def test_tutorial_cluster(tutorial):
    async with tutorial.start("python watch.py ann") as ann:
        async with tutorial.start("python watch.py bob") as bob:
            await ann.line("up: bob@127.0.0.1")
            await bob.line("up: ann@127.0.0.1")
            await bob.kill()

        await ann.line("down: bob@127.0.0.1 lost")
        async with tutorial.start("python watch.py bob") as bob:
            await ann.wait(lambda: len(ann.lines) == 3)
            assert "\n".join(["```text", *ann.lines, "```"]) in PAGES[TUTORIAL]
            await bob.line("up: ann@127.0.0.1")
            await trio.sleep(1)  # As a person would, let the nodes finish their introductions.
            await bob.end(signal.SIGINT)
        await ann.line("down: bob@127.0.0.1 left")

        await tutorial.check_output(tutorial.start("python control.py"), "control.py")

        async with tutorial.start("python tree.py") as erin:
            await erin.line("working")
            await ann.line("up: erin@127.0.0.1")
            assert [line for line in ann.lines if "erin" in line] == ["up: erin@127.0.0.1"]
            result = await erin.end(signal.SIGINT)

    assert result.out == tutorial.block("tree.py").prints
    assert result.err.count("[worker] crashed; restarting") == 2
    assert result.err.endswith("\nKeyboardInterrupt\n")


async def test_tutorial_call_and_errors(tutorial):
    async with tutorial.serve("shop", "ann") as worker:
        await worker.line("ann@127.0.0.1 serves count_stock, quote")
        (command,) = (b.text for b in blocks("sh") if b.page == TUTORIAL and " call " in b.text)
        async with tutorial.start(command) as call:
            assert f"This prints `{(await call.end(None)).out.strip()}`" in PAGES[TUTORIAL]
        await tutorial.check_output(tutorial.start("python client.py"), "client.py")
        await tutorial.check_output(tutorial.start("python errors.py"), "errors.py")


@pytest.mark.slow
async def test_tutorial_restart(tutorial):
    async def wait_for_two_more_calls():
        count = len(client.lines)
        await client.wait(lambda: len(client.lines) >= count + 2)

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        ann = await enter(tutorial.serve("shop", "ann"))
        client = await enter(tutorial.start("python steady.py"))
        await wait_for_two_more_calls()

        await ann.kill()
        ann = await enter(tutorial.serve("shop", "ann"))
        await wait_for_two_more_calls()

        bob = await enter(tutorial.serve("shop", "bob"))
        await bob.line(" serves ")
        assert (await tutorial.status())[0].startswith("bob@127.0.0.1: ")
        await ann.end()
        await wait_for_two_more_calls()

        assert client.lines == [f"{number} 0.80" for number in range(len(client.lines))]


async def test_tutorial_tests(tutorial):
    # The tutorial installs no plugins.
    env = {**tutorial.env, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = (sys.executable, "-m", "pytest", tutorial.folder)
    async with run_program(*command, env=env) as program:
        result = await program.end(None)
    assert result.code == 0, result
    assert "2 passed" in result.out


@pytest.mark.needs_hosts
async def test_tutorial_two_machines(tutorial):
    tutorial.save(tutorial.programs)
    (commands,) = (block for block in blocks("sh") if "BARNACLE_NAME=ann" in block.text)
    env = {**tutorial.env, "BARNACLE_COOKIE": "5f" * 32, "PYTHONPATH": str(ROOT)}

    with open_lan(["worker", "client"]) as lan:
        text = commands.text.replace("10.0.0.7", lan["worker"].address)
        text = text.replace("barnacle serve", "python -m barnacle_trio serve")
        worker_line, client_line = text.replace("python", shlex.quote(sys.executable)).splitlines()

        def start(host, line):
            words = shlex.split(line, comments=True)
            return run_program(*lan[host].command("env", "-C", tutorial.folder, *words), env=env)

        async with start("worker", worker_line) as worker:
            await worker.line(" serves ")
            await tutorial.check_output(start("client", client_line), "client.py")
