"""Tests for kubeconfig credential plugins, as used by EKS, GKE and AKS."""

import json
import logging
import os
import sys
from contextlib import suppress
from functools import partial
from textwrap import dedent

import pytest
import trio

from barnacle_trio._base.formatting import shorten
from barnacle_trio.strategies._kubernetes import plugins
from barnacle_trio.strategies._kubernetes.access import read_kubeconfig
from barnacle_trio.strategies._kubernetes.plugins import CredentialCache
from tests.support.kube_config import ADMIN_TOKEN, AUTHORITY, SECRET, config, data, read, refused
from tests.support.kube_fake import populate, strategy_of, write_kubeconfig
from tests.support.platforms import WINDOWS, needs_posix
from tests.support.process import (
    KILL_SIGNAL,
    is_running,
    run_program,
    until,
    until_gone,
    write_python_executable,
)
from tests.support.strategies import LOCAL, serving

pytestmark = pytest.mark.real_time

V1 = "client.authentication.k8s.io/v1"
BETA = "client.authentication.k8s.io/v1beta1"
NAME = "get-token.cmd" if WINDOWS else "get-token"

# This plugin records how it was run, and prints the content of a file next to it.
PROGRAM = """
import json, os, sys
here = os.path.dirname(os.path.abspath(sys.argv[0]))
with open(here + "/runs", "a") as runs:
    print(json.dumps({"args": sys.argv[1:], "env": dict(os.environ)}), file=runs)
print(open(here + "/output").read())
"""


class Program:
    def __init__(self, folder):
        self.folder = folder
        self.path = folder / NAME
        self.write(PROGRAM)
        self.gives(token=ADMIN_TOKEN)
        (folder / "runs").touch()

    def write(self, text):
        """Make this Python code the plugin."""
        text = f"import os, signal, subprocess, sys, time\n{dedent(text)}"
        if WINDOWS:
            self.path.with_suffix(".py").write_text(text)
            self.path.write_text(f'@"{sys._base_executable}" -IS "%~dp0get-token.py" %*\n')
        else:
            write_python_executable(self.path, text)

    def stays(self, last, first=""):
        """Make the plugin start a long-running child, and record both process IDs."""
        self.write(f"""
            {first}
            sleep = [sys.executable, "-IS", "-c", "import time; time.sleep(600)"]
            child = subprocess.Popen(sleep, stdout=subprocess.DEVNULL)
            with open({str(self.folder / "pids")!r}, "w") as pids:
                print(os.getpid(), child.pid, file=pids)
            {last}
        """)

    def print_output(self):
        """Return the statement with which the plugin prints its credentials."""
        return f"print(open({str(self.folder / 'output')!r}).read())"

    def gives(self, version=V1, **status):
        content = {"apiVersion": version, "kind": "ExecCredential", "status": status}
        (self.folder / "output").write_text(json.dumps(content))

    def runs(self):
        return [json.loads(line) for line in (self.folder / "runs").read_text().splitlines()]

    async def pids(self):
        """Wait until the plugin and its child are running, and return their process IDs."""
        note = self.folder / "pids"
        await until(lambda: note.exists() and len(note.read_text().split()) == 2)
        return [int(pid) for pid in note.read_text().split()]


@pytest.fixture
def program(tmp_path):
    folder = tmp_path / "bin"
    folder.mkdir()
    return Program(folder)


def user(**more):
    return {"exec": {"apiVersion": V1, "command": f"./bin/{NAME}", **more}}


async def test_401_reruns_plugin(kube, tmp_path, program):
    strategy = strategy_of(kube, tmp_path, user(interactiveMode="Never"))
    assert await strategy(LOCAL) == {"my_app@10.0.0.7"}
    async with serving(strategy) as served:
        await served.names("my_app@10.0.0.7")
        assert len(program.runs()) == 1
        kube.tokens = {SECRET}
        program.gives(token=SECRET)
        kube.cut()
        populate(kube, "10.0.0.8")
        await served.names("my_app@10.0.0.8")
        assert (await served.ask()).kind == "complete"
        assert len(kube.asked("list")) == 2
    assert len(program.runs()) == 2
    kube.tokens = {"another"}
    program.gives(token="another")
    assert await strategy(LOCAL) == {"my_app@10.0.0.8"}
    kube.tokens = {}
    for runs in (4, 5):  # The token stays invalid, so the plugin runs once per answer.
        assert "returned 401" in await refused(strategy(LOCAL))
        assert len(program.runs()) == runs


async def test_concurrent_rounds_share_one_run(kube, tmp_path, program):
    strategy = strategy_of(kube, tmp_path, user())
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(strategy, LOCAL)
    assert len(program.runs()) == 1


SHARING_PROGRAM = """
import os, sys, threading, trio
from barnacle_trio import NodeName, kubernetes

async def discover():
    with trio.fail_after(20):
        print(*await strategy(NodeName("my_app@127.0.0.1")), flush=True)

strategy = kubernetes("app=my-app", lookup="pods", kubeconfig=sys.argv[1])
threading.Thread(target=trio.run, args=[discover]).start()
if input() == "thread" or os.fork() == 0:
    trio.run(discover)
"""


@pytest.mark.parametrize("sharer", ["thread", pytest.param("fork", marks=needs_posix("fork"))])
async def test_other_event_loop_does_not_wait_for_plugin(kube, tmp_path, program, sharer):
    # The first run of the plugin ends only once a second run has started.
    program.write(f"{PROGRAM}\nwhile len(open(here + '/runs').readlines()) < 2: time.sleep(0.01)")
    kubeconfig = write_kubeconfig(kube, tmp_path, user())
    async with run_program(sys.executable, "-c", SHARING_PROGRAM, kubeconfig) as sharing:
        await until((program.folder / "runs").read_text)
        await sharing.write(f"{sharer}\n")
        result = await sharing.end(None)
    assert result.out.count("my_app@10.0.0.7") == 2, result


async def test_plugin_provides_certificate(kube, tmp_path, program):
    kube.want_certificates()
    certificate, key = (pem.decode() for pem in AUTHORITY.client())
    program.gives(clientCertificateData=certificate, clientKeyData=key)
    assert await strategy_of(kube, tmp_path, user())(LOCAL) == {"my_app@10.0.0.7"}
    program.gives(clientCertificateData=certificate, clientKeyData=SECRET)
    reason = await refused(strategy_of(kube, tmp_path, user())(LOCAL))
    assert ": cannot load client-certificate and client-key" in reason


@pytest.mark.parametrize("version", [V1, BETA])
async def test_arguments_and_environment(tmp_path, program, monkeypatch, version):
    monkeypatch.setenv("OF_THE_PROCESS", "here")
    monkeypatch.setenv("REPLACED", "old")
    program.gives(version, token=SECRET)
    arguments = ["eks", "get-token", "--name=$HOME; echo *", "", "ü"]
    environ = [{"name": "REPLACED", "value": "$new"}, {"name": "EMPTY", "value": ""}]
    described = user(apiVersion=version, args=arguments, env=environ, interactiveMode="IfAvailable")
    extension = {"name": "client.authentication.k8s.io/exec", "extension": {"audience": 7}}
    about = {"certificate-authority-data": data(AUTHORITY.pem), "tls-server-name": "other.test"}
    extensions = [{"name": "minikube", "extension": {"version": "v1"}}, extension]
    cluster = {"server": "https://k8s.test:6443/", **about, "extensions": extensions}
    for wants_cluster in (False, True):
        described["exec"]["provideClusterInfo"] = wants_cluster
        assert (await read(tmp_path, cluster=cluster, user=described)).token == SECRET
    alone, informed = program.runs()
    assert alone["args"] == arguments
    env = alone["env"]
    assert (env["OF_THE_PROCESS"], env["REPLACED"], env["EMPTY"]) == ("here", "$new", "")
    info = {"apiVersion": version, "kind": "ExecCredential", "spec": {"interactive": False}}
    assert json.loads(env["KUBERNETES_EXEC_INFO"]) == info
    expected = {"server": "https://k8s.test:6443", **about, "config": {"audience": 7}}
    assert json.loads(informed["env"]["KUBERNETES_EXEC_INFO"])["spec"]["cluster"] == expected


async def test_command_search_path(tmp_path, program, monkeypatch):
    own_path = os.environ["PATH"]  # On Windows, Python may need it to find its libraries.
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    monkeypatch.chdir(elsewhere)
    for command in (f"./bin/{NAME}", str(program.path)):
        assert (await read(tmp_path, user=user(command=command))).token == ADMIN_TOKEN
    monkeypatch.chdir(program.folder)  # The current directory is not searched.
    hint = "Install it\n\nby https://cloud.google.com/\x1b[1m"
    for path in (str(elsewhere), f"{os.pathsep}{elsewhere}", "."):
        monkeypatch.setenv("PATH", path)
        message = await refused(read(tmp_path, user=user(command="get-token", installHint=hint)))
        assert "needs the program 'get-token', which was not found" in message
        assert "Install it by https://cloud.google.com/" in message
        assert message.isprintable()
    if WINDOWS:  # It would find the plugin in the current directory first, and refuse it.
        monkeypatch.chdir(elsewhere)
    monkeypatch.setenv("PATH", os.pathsep.join([str(elsewhere), str(program.folder), own_path]))
    assert (await read(tmp_path, user=user(command="get-token"))).token == ADMIN_TOKEN


@pytest.mark.parametrize(
    ("more", "reason"),
    [
        ({"interactiveMode": "Always"}, "interactiveMode is Always, but no terminal is available"),
        (
            {"interactiveMode": "always"},
            "interactiveMode must be Never or IfAvailable, got 'always'",
        ),
        (
            {"apiVersion": "client.authentication.k8s.io/v1alpha1"},
            "v1beta1, got 'client.authentication.k8s.io/v1alpha1'",
        ),
        ({"command": ""}, "has no command"),
        ({"args": "eks"}, "args must be a list, got a string"),
        ({"env": [{"value": "x"}]}, "an item of env has no name"),
        ({"env": [{"name": "A=B", "value": "x"}]}, "cannot be run"),
    ],
)
async def test_invalid_exec_section(tmp_path, program, more, reason):
    assert reason in await refused(read(tmp_path, user=user(**more)))
    assert program.runs() == []


async def test_static_credentials_take_precedence(tmp_path, program):
    for other in ({"token": SECRET}, {"username": "me", "password": SECRET}):
        await read(tmp_path, user={**user(), **other})
    await read(tmp_path, cluster={"server": "http://localhost:8001"}, user=user())
    assert program.runs() == []


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        (f"Logged in.\n{{{SECRET}: [", " is neither YAML nor JSON"),
        (f'{{"token": "{SECRET}"}}', "is not an ExecCredential"),
        (
            {"apiVersion": BETA, "status": {"token": SECRET}},
            f"must have apiVersion client.authentication.k8s.io/v1, got {BETA!r}",
        ),
        ({}, "has neither a token nor a certificate"),
        ({"status": {"clientKeyData": SECRET}}, "has only one of clientCertificateData and"),
        ({"status": {"token": f"{SECRET}\nX: y"}}, " contains no token"),
        (
            {"status": {"token": SECRET, "expirationTimestamp": "soon"}},
            "has an invalid expirationTimestamp",
        ),
        ({"status": SECRET}, ": status must be a mapping, got a string"),
    ],
)
async def test_invalid_output(tmp_path, program, output, reason):
    if isinstance(output, dict):
        output = json.dumps({"apiVersion": V1, "kind": "ExecCredential", **output})
    (program.folder / "output").write_text(output)
    message = await refused(read(tmp_path, user=user()))
    assert f"exec: the output of {shorten(str(program.path))}" in message
    assert reason in message


async def test_credentials_are_cached_until_expiry(tmp_path, program):
    path = config(tmp_path, user=user())
    cache = CredentialCache()

    async def token():
        return (await read_kubeconfig([path], None, cache)).token

    program.gives(token="old", expirationTimestamp="2020-01-01T00:00:00Z")
    for runs in (1, 2):  # An expired token is better than none.
        assert await token() == "old"
        assert len(program.runs()) == runs
    (program.folder / "output").write_text(  # The output may be YAML.
        f"apiVersion: {V1}\nkind: ExecCredential\n"
        "status: {token: new, expirationTimestamp: 2099-01-01T00:00:00Z}\n"
    )
    async with trio.open_nursery() as nursery:  # Concurrent callers share one run.
        for _ in range(5):
            nursery.start_soon(token)
    assert await token() == "new"
    assert len(program.runs()) == 3
    program.gives(token="for-ever")
    config(tmp_path, user=user(args=["of", "another", "account"]))
    for _ in range(2):
        assert await token() == "for-ever"
    assert [run["args"] for run in program.runs()[3:]] == [["of", "another", "account"]]


async def test_stderr_is_redacted(tmp_path, program, caplog, monkeypatch):
    caplog.set_level(logging.DEBUG)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wJal/rXUt/nFEMI")
    signature = "X-Amz-Signature=" + "0123456789abcdef" * 4
    program.write(
        f"""
        print('{{"token": "{SECRET}"}}')
        variables = os.environ["AWS_SECRET_ACCESS_KEY"], os.environ["ADO_PASSWORD"]
        print("it was {SECRET}, {signature}:", *sys.argv[1:], *variables, file=sys.stderr)
        sys.exit(3)"""
    )
    arguments = ["get-token", "prod", "--client-secret=b/c/d", "--password", "e=+f", "eu"]
    environ = [{"name": "ADO_PASSWORD", "value": "g h i"}]
    message = await refused(read(tmp_path, user=user(args=arguments, env=environ)))
    shown = "get-token prod --client-secret=... --password ... eu ... ..."
    assert f"failed with exit code 3: 'it was ..., ...: {shown}'" in message
    assert SECRET not in caplog.text


async def test_large_output(tmp_path, program):
    program.write(r"sys.exit('much to say\n' * 85_000)")
    assert len(await refused(read(tmp_path, user=user()))) < 800
    program.write(rf"sys.stderr.write('warning\n' * 40_000); {program.print_output()}")
    assert (await read(tmp_path, user=user())).token == ADMIN_TOKEN
    program.write("while True: print('y')")
    assert "printed more than 65536 bytes" in await refused(read(tmp_path, user=user()))


@needs_posix("sh and /dev/tty")
async def test_unrunnable_or_interactive_plugin(tmp_path, program):
    program.path.write_text("no program")
    assert "cannot be run: Exec format error" in await refused(read(tmp_path, user=user()))
    script = "#!/bin/sh\nread answer && exit 4\nread answer </dev/tty && exit 5\nexit 6\n"
    program.path.write_text(script)
    assert "exit code 6" in await refused(read(tmp_path, user=user()))


@needs_posix("process groups")
async def test_cancellation_kills_process_group(tmp_path, program):
    program.stays("time.sleep(600)", "signal.signal(signal.SIGTERM, signal.SIG_IGN)")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(read, tmp_path, user=user()))
        pids = await program.pids()
        assert all(map(is_running, pids))
        nursery.cancel_scope.cancel("cancelled by the test")
    await until_gone(*pids)


async def test_timeout(tmp_path, program, nursery, steady_clock):
    async def expire_once_running():
        await program.pids()
        await trio.testing.wait_all_tasks_blocked()  # Its message has been read by now.
        steady_clock.skip(plugins.PLUGIN_TIMEOUT)

    nursery.start_soon(expire_once_running)
    program.stays("child.wait()", "print('To sign in, open a browser', file=sys.stderr)")
    message = await refused(read(tmp_path, user=user()))
    assert "did not finish within 60 s: 'To sign in, open a browser'" in message
    pids = await program.pids()
    if WINDOWS:  # There, only the plugin itself is killed, and that is the batch file.
        for pid in reversed(pids):
            with suppress(OSError):
                os.kill(pid, KILL_SIGNAL)
    else:
        await until_gone(*pids)


async def test_background_child_does_not_block(tmp_path, program):
    program.stays(program.print_output())
    assert (await read(tmp_path, user=user())).token == ADMIN_TOKEN
    _, left = await program.pids()
    assert is_running(left)
    os.kill(left, KILL_SIGNAL)
