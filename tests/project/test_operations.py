"""Follow docs/guides/operations.md, with real workers. Docker and systemd do not run here."""

import re
import shlex
import subprocess
import sys

import pytest
import trio
import yaml

from barnacle_trio import ConnectError, NodeName, kubernetes, open_node
from barnacle_trio._beam.connections.tls import RELOAD_INTERVAL
from barnacle_trio._core.strategy import discover
from tests.blocking.programs import require_modules
from tests.cli import served
from tests.lab.network import open_lan
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import barnacle, command, environ, output, running, serving, tls_flags
from tests.support.kube_fake import write_kubeconfig
from tests.support.kube_server import open_namespace
from tests.support.page_client import ask
from tests.support.pages import PAGES, blocks
from tests.support.process import ROOT, run_program, until
from tests.support.programs import require_program
from tests.support.tls_lab import Lab

pytestmark = pytest.mark.slow

SHOP = """
from barnacle_trio import remote

@remote
def greet(name: str) -> str:
    return f"Hello, {name}"
"""
FORWARDER = """
import sys, trio

async def copy(source, target):
    async for data in source:
        await target.send_all(data)

async def forward(outside):
    async with await trio.open_tcp_stream(sys.argv[1], 9100) as inside, trio.open_nursery() as both:
        both.start_soon(copy, inside, outside)
        both.start_soon(copy, outside, inside)

async def main():
    listeners = await trio.open_tcp_listeners(9100, host="127.0.0.1")
    print("forwarding", flush=True)
    await trio.serve_listeners(forward, listeners)

trio.run(main)
"""


def texts(language):
    return [block.text for block in blocks(language) if block.page == "docs/guides/operations.md"]


@pytest.fixture
def shop(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    return tmp_path


def test_systemd_accepts_the_units(tmp_path):
    analyze = require_program("systemd-analyze")
    for text in texts("ini"):
        name = text.splitlines()[0].rpartition("/")[2]
        (tmp_path / name).write_text(text.replace("/srv/shop/.venv/bin/barnacle", sys.executable))

    units = [tmp_path / "shop@1.service", tmp_path / "barnacle-epmd.service"]
    result = subprocess.run([analyze, "verify", *units], capture_output=True, check=True, text=True)
    assert str(tmp_path) not in result.stderr  # Unknown keys are only warnings.


async def test_commands_of_the_systemd_units_come_back(shop, port):
    unit = texts("ini")[0].replace("%i", "1").replace("10.0.0.7", "127.0.0.1")
    arguments = re.search("barnacle serve (.*)", unit)[1].split()
    variables = (word.split("=") for word in shlex.split(re.search("Environment=(.*)", unit)[1]))
    env = environ(**dict(variables), ERL_EPMD_PORT=str(port))

    async with running("serve", *arguments, env=env, cwd=shop) as too_early:
        assert (await too_early.end(None)).code == 1

    async with running("epmd", env=env) as first:
        await first.line("port mapper on")
        async with serving(*arguments, env=env, cwd=shop) as worker:
            await first.end()
            await worker.wait(lambda: "cannot be registered yet" in worker.err)
            async with running("epmd", env=env) as second:
                await second.line("port mapper on")
                assert (await barnacle("call", "greet", "Ann", env=env)).out == '"Hello, Ann"\n'
            assert (worker.name, (await worker.end()).code) == ("shop1@127.0.0.1", 0)


async def test_systemd_unit_has_started_when_worker_serves_and_fails_when_it_exits(shop):
    script = shlex.split(re.search("ExecStartPost=(.*)", texts("ini")[0])[1])[-1]
    script = script.replace("/srv/shop/.venv/bin/barnacle", shlex.join(command()))
    script = script.removesuffix("; sleep 5")
    env = environ(BARNACLE_NAME=unique("shop"), PYTHONPATH=str(ROOT))

    async def start_post(worker):
        variables = {**env, "MAINPID": str(worker.process.pid)}
        options = {"capture_stdout": True, "capture_stderr": True, "check": False}
        with trio.fail_after(60):
            return (
                await trio.run_process(["sh", "-c", script], env=variables, **options)
            ).returncode

    (shop / "slow.py").write_text(f"import time\ntime.sleep(2){SHOP}")
    async with running("serve", "slow", env=env, cwd=shop) as worker:
        assert await start_post(worker) == 0
        assert " serves greet" in worker.out
        await worker.end()
        assert await start_post(worker) == 1


async def test_lifespan_with_a_database(tmp_path):
    from tests.support.postgres_server import postgres_cluster

    require_modules("sqlalchemy", "psycopg", "greenlet")
    [text] = [text for text in texts("py") if text.startswith("# worker.py")]
    (tmp_path / "worker.py").write_text(text)
    (tmp_path / "api.py").write_text(
        f"{SHOP}@remote\nasync def search(words: str) -> list[str]: ..."
    )

    with postgres_cluster() as server, server.in_environment():
        await server.ensure_running()
        await server.execute("CREATE TABLE books AS SELECT 'Moby Dick' AS title")
        arguments = ("--lifespan", "worker:lifespan", "--loop", "asyncio")
        env = environ(DATABASE_URL="postgresql+psycopg://")
        async with serving(*arguments, env=env, cwd=tmp_path) as worker:
            assert await output("call", "search", "moby") == '["Moby Dick"]\n'
            await server.stop()
            await server.start()
            assert await output("call", "search", "moby") == '["Moby Dick"]\n'
            result = await worker.end()
    assert (result.code, result.err) == (0, "")


async def test_large_file_recipe(tmp_path):
    [large_files] = [text for text in texts("py") if "def report" in text]
    (tmp_path / "shop.py").write_text(f"{SHOP}from collections.abc import Iterator\n{large_files}")
    (tmp_path / "report.pdf").write_text("x" * 2**20 + "end")

    async with serving("shop", cwd=tmp_path) as worker:
        assert (await output("call", "report")).endswith('x"\n"end"\n')
        result = await worker.end()
    assert (result.code, result.err) == (0, "")


@pytest.mark.needs_hosts
async def test_port_forward_into_a_network_namespace(shop):
    [module] = (block.text for block in blocks("python") if "def count_stock" in block.text)
    (shop / "shop.py").write_text(module)
    [text] = [text for text in texts("sh") if "docker run" in text]
    serve, call = (shlex.split(line) for line in re.findall(r"barnacle (.*)", text))
    env = environ(BARNACLE_COOKIE="5f" * 32, PYTHONPATH=str(ROOT))

    with open_lan(["host", "container"]) as lan:

        def start(where, *words):
            return run_program(*lan[where].command("env", "-C", shop, *words), env=env)

        async with (
            start("container", *command(*serve)) as worker,
            start("host", sys.executable, "-c", FORWARDER, lan["container"].address) as forwarder,
        ):
            await worker.line(" serves count_stock")
            await forwarder.line("forwarding")
            async with start("host", *command(*call)) as caller:
                assert (await caller.end(None)).out == "10\n"


async def test_kubernetes_finds_the_pods_of_the_manifest(tmp_path, kube_folder):
    """Real controllers create the pods and slices. The test acts as scheduler and kubelet."""
    manager = require_program("kube-controller-manager")
    flags = ("--controllers=deployment,replicaset,endpointslice", "--leader-elect=false")
    service, deployment = yaml.safe_load_all(*texts("yaml"))
    selector = re.search(r'kubernetes\("(.*?)"', PAGES["docs/guides/operations.md"])[1]

    with open_namespace(kube_folder, tmp_path) as kube:
        kubeconfig = write_kubeconfig(kube.server, tmp_path)
        strategy = kubernetes(selector, namespace=kube.name, kubeconfig=kubeconfig)

        def create(path, body):
            kube.server.request("POST", f"{path}?fieldValidation=Strict", body)

        def pods():
            items = kube.server.request("GET", f"{kube.api}/pods")["items"]
            return [item["metadata"]["name"] for item in items]

        async def are_found():
            # Discovery fails until the controller has created the Service's first slice.
            result = await discover(strategy, NodeName("shop@h"))
            return result.nodes == {"shop@10.0.0.1", "shop@10.0.0.2", "shop@10.0.0.3"}

        create("/api/v1/nodes", {"metadata": {"name": kube.name}})
        create(f"{kube.api}/services", service)
        create(f"/apis/apps/v1/namespaces/{kube.name}/deployments", deployment)
        async with run_program(manager, *flags, "--secure-port=0", f"--kubeconfig={kubeconfig}"):
            await until(lambda: len(pods()) == 3)
            for number, pod in enumerate(pods(), 1):
                binding = {"metadata": {"name": pod}, "target": {"name": kube.name}}
                create(f"{kube.api}/pods/{pod}/binding", binding)
                kube.set_pod(pod, f"10.0.0.{number}")
            await until(are_found)


async def test_command_of_the_pod_answers_its_probes(shop, port):
    _service, deployment = yaml.safe_load_all(*texts("yaml"))
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    probes = [container[key]["httpGet"] for key in container if key.endswith("Probe")]
    assert [probe["port"] for probe in probes] == [4370] * 3

    async def statuses():
        return [(await ask(port, probe["path"])).status for probe in probes]

    replacements = {"0.0.0.0:4370": f"127.0.0.1:{port}", "dns:shop@shop": "local-epmd"}
    arguments = [replacements.get(word, word) for word in container["command"][2:]]
    async with serving(*arguments, cwd=shop, env=environ(BARNACLE_PAGE_TOKEN="t" * 32)) as worker:
        assert await statuses() == [200, 200, 200]
        await output("cordon", worker.name)
        assert await statuses() == [200, 503, 200]  # Only the readiness probe fails.


async def test_callers_use_the_workers_that_share_their_cookie(tmp_path):
    new_cookie = environ(BARNACLE_COOKIE="the new cookie")
    call = ("call", "wait_in_thread", tmp_path)
    async with serving(served.__name__) as old, serving(served.__name__, env=new_cookie) as new:
        assert (await barnacle(*call)).out == f"{old.process.pid}\n"
        assert (await barnacle(*call, env=new_cookie)).out == f"{new.process.pid}\n"


async def test_ca_rotation_needs_no_restart(tmp_path):
    old, new = Lab(tmp_path / "old"), Lab(tmp_path / "new")
    old_ca, new_ca = old.ca_file.read_bytes(), new.ca_file.read_bytes()
    files = old.options()  # These paths stay, and their contents change.
    outdated = old.options(file="outdated")

    async def call_with(tls):
        async with open_node(unique("caller"), cookie=COOKIE, tls=tls, hidden=True) as caller:
            return await caller.run(served.move.options(node=worker.name), served.Point(0))

    async with (
        serving(served.__name__, *tls_flags(files)) as worker,
        open_node(unique("steady"), cookie=COOKIE, tls=files, hidden=True) as steady,
    ):
        await steady.connect(worker.name)
        for step in (
            lambda: old.ca_file.write_bytes(old_ca + new_ca),
            lambda: old.write(new.ca.issue_cert("127.0.0.1")),
            lambda: old.ca_file.write_bytes(new_ca),
        ):
            step()
            await trio.sleep(RELOAD_INTERVAL)
            assert await call_with(files) == await steady.run(served.move, served.Point(0))

        with pytest.raises(ConnectError):
            await call_with(outdated)
