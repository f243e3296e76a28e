"""The recipes of docs/guides/strategies.md with real Consul, Nomad and CoreDNS, in isolation."""

import json
import re
import shlex
import shutil
import sys
import textwrap
from contextlib import asynccontextmanager

import pytest

from tests.support.isolated_host import open_isolated_host
from tests.support.process import until
from tests.support.programs import require_program
from tests.support.recipes import PAGE, PLATFORMS, section

pytestmark = pytest.mark.needs_hosts

DISCOVER = (sys.executable, "-m", "barnacle_trio", "discover")


def addresses(count):
    return [f"127.0.1.{number}" for number in range(1, count + 1)]


def node_names(hosts):
    return {f"my_app@{host}" for host in hosts}


def documented(heading, pattern):
    """Return the first group of a pattern in a section of the page."""
    found = re.search(pattern, section(heading), re.MULTILINE)
    assert found, f"the section {heading!r} does not match {pattern!r}"
    return found[1]


async def form_mesh(host, code):
    """Return the names in one answer of a strategy, after these nodes have formed a mesh."""
    output = await host.run(sys.executable, "-m", "tests.support.mesh_program", code)
    return set(json.loads(output))


# -- Consul ---------------------------------------------------------------------------------------


@asynccontextmanager
async def open_consul(folder, instances, *options):
    """Yield a host with a Consul agent on which instances of `my-app` are registered."""
    consul = require_program("consul")
    services = [{"name": "my-app", "id": address, "address": address} for address in instances]
    config = folder / "consul.json"
    config.write_text(json.dumps({"disable_update_check": True, "services": services}))

    async with (
        open_isolated_host(folder) as host,
        host.start(consul, "agent", "-dev", f"-config-file={config}", *options) as agent,
    ):
        for _ in instances:
            await agent.line("Synced service")
        yield host


async def test_consul_through_dnsmasq(tmp_path):
    dnsmasq = require_program("dnsmasq")
    forwarding = documented("Consul", r"`(server=.*?)`")
    config = tmp_path / "dnsmasq.conf"
    config.write_text(f"{forwarding}\nno-resolv\nno-hosts\n")
    code = f"from barnacle_trio import dns; strategy = {PLATFORMS['Consul']}"

    async with (
        open_consul(tmp_path, addresses(10)) as host,
        host.start(dnsmasq, "--no-daemon", f"--conf-file={config}") as forwarder,
    ):
        await forwarder.wait(lambda: "started" in forwarder.err)
        assert await form_mesh(host, code) == node_names(addresses(10))


async def test_consul_on_port_8600(tmp_path):
    code = textwrap.dedent(documented("Consul", r"((?:^    .*\n+)+)"))

    async with open_consul(tmp_path, addresses(10)) as host:
        assert await form_mesh(host, code) == node_names(addresses(10))


async def test_consul_with_more_nodes_than_fit_in_udp(tmp_path):
    setting = documented("Consul", r"`(dns_config .*?)`")

    async with open_consul(tmp_path, addresses(100), "-dns-port=53", f"-hcl={setting}") as host:
        output = await host.run(*DISCOVER, "dns:my_app@my-app.service.consul")

    assert set(output.split()) == node_names(addresses(100))


# -- Nomad ----------------------------------------------------------------------------------------

# The agent contacts nothing: no update check, metadata service, Consul, Vault or Docker.
NOMAD_CONFIG = """
disable_update_check = true

consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}

client {
  cpu_total_compute = 4000
  memory_total_mb   = 4000

  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
    "driver.allowlist"     = "raw_exec"
  }
}
"""


class NomadJob:
    """Observes the job `my-app` through Nomad's command and the logs of its tasks."""

    def __init__(self, host, data_folder):
        self._host = host
        self._data_folder = data_folder

    async def allocations(self):
        return json.loads(await self._host.run("nomad", "job", "allocs", "-json", "my-app"))

    def logs(self):
        """Return the lines that each task has printed, by node name."""
        return {
            f"my_app_{path.parents[2].name}@127.0.0.1": path.read_text().splitlines()
            for path in self._data_folder.glob("alloc/*/alloc/logs/node.stdout.0")
        }

    def stderr(self):
        """Return what all tasks have logged."""
        files = self._data_folder.glob("alloc/*/alloc/logs/node.stderr.0")
        return "".join(path.read_text() for path in files)

    async def wait_for_mesh(self, size):
        def is_mesh():
            logs = self.logs()
            pairs = [(name, peer) for name in logs for peer in logs if name != peer]
            return len(logs) == size and all(f"up: {peer}" in logs[name] for name, peer in pairs)

        await until(is_mesh, 60)

    async def wait_for_lists(self, size):
        """Wait until Nomad has written all nodes to the file of every task."""

        def are_complete():
            files = self._data_folder.glob("alloc/*/node/local/nodes")
            return [len(path.read_text().split()) for path in files] == [size] * size

        await until(are_complete, 60)


def nomad_job_file():
    return PAGE.parent / documented("Choosing a strategy", r"^\| Nomad .*?\]\((.*?\.hcl)\)")


def nomad_commands():
    """Return the guide's commands, which store the cookie, start the job, and scale it."""
    return documented("Nomad", r"```sh\n([^`]*)```").splitlines()


@asynccontextmanager
async def open_nomad_job(folder):
    """Yield a host with a Nomad agent, and the example's job, whose nodes have formed a mesh."""
    nomad = require_program("nomad")
    job_file = nomad_job_file()
    program = job_file.with_name("main.py")
    assert PLATFORMS["Nomad without Consul"] in program.read_text()

    store_cookie, start, _ = nomad_commands()
    variables = (f"NOMAD_VAR_python={sys.executable}", f"NOMAD_VAR_program={program}")

    config = folder / "agent.hcl"
    config.write_text(NOMAD_CONFIG)
    data_folder = folder / "data"

    async with (
        open_isolated_host(folder) as host,
        host.start(
            nomad, "agent", "-dev", f"-config={config}", f"-data-dir={data_folder}"
        ) as agent,
    ):
        job = NomadJob(host, data_folder)
        await agent.line("node registration complete", 60)

        await host.run("sh", "-c", store_cookie)
        await host.run("env", *variables, "sh", "-c", start, cwd=job_file.parent)
        await job.wait_for_mesh(3)

        yield host, job

        await host.run("nomad", "job", "stop", "-detach", "my-app")


async def test_nomad_scales_without_restarts(tmp_path):
    _, _, scale = nomad_commands()

    async with open_nomad_job(tmp_path) as (host, job):
        await host.run("sh", "-c", scale)
        await job.wait_for_mesh(4)
        await job.wait_for_lists(4)

        allocations = await job.allocations()
        logs = job.logs()

    assert len(allocations) == 4
    for allocation in allocations:
        task = allocation["TaskStates"]["node"]
        assert (task["State"], task["Restarts"]) == ("running", 0)
        assert "Restart Signaled" not in [event["Type"] for event in task["Events"]]

    for name, lines in logs.items():
        assert [line for line in lines if not line.startswith("up: ")] == [f"started: {name}"]


@pytest.mark.slow
async def test_nomad_keeps_the_count_of_a_scaled_job_in_a_rollout(tmp_path):
    _, _, scale = nomad_commands()
    job_file = nomad_job_file()
    release = shutil.copy(job_file.with_name("main.py"), tmp_path / "release.py")
    deploy = documented("Nomad", r"`(nomad job run .*?)`")
    deploy = deploy.replace("PATH", shlex.quote(str(release)))
    python = f"NOMAD_VAR_python={sys.executable}"

    async with open_nomad_job(tmp_path) as (host, job):
        await host.run("sh", "-c", scale)
        await job.wait_for_mesh(4)
        old_nodes = job.logs().keys()

        # The command would wait for the whole rollout, but the count is settled at its start.
        async with host.start("env", python, *shlex.split(deploy), cwd=job_file.parent):
            await until(lambda: job.logs().keys() - old_nodes, 90)
            deployed = json.loads(await host.run("nomad", "job", "inspect", "my-app"))
            allocations = await job.allocations()

    [group] = deployed["Job"]["TaskGroups"]
    assert group["Tasks"][0]["Config"]["args"] == [str(release)]
    assert group["Count"] == 4
    assert [allocation["DesiredStatus"] for allocation in allocations].count("run") == 4


@pytest.mark.slow
async def test_nomad_keeps_good_instances_if_a_release_fails_late(tmp_path):
    """Without a check, Nomad would replace the next instance after 10 seconds."""
    broken = tmp_path / "broken.py"
    broken.write_text("import sys, time; time.sleep(20); sys.exit('cannot load the model')")
    variables = (f"-var=python={sys.executable}", f"-var=program={broken}")

    async with open_nomad_job(tmp_path) as (host, job):
        await host.run("nomad", "job", "run", "-detach", *variables, nomad_job_file())
        await until(lambda: "cannot load the model" in job.stderr(), 90)
        allocations = await job.allocations()
        stderr = job.stderr()

    good_tasks = [
        allocation["TaskStates"]["node"]
        for allocation in allocations
        if (allocation["JobVersion"], allocation["DesiredStatus"]) == (0, "run")
    ]
    assert [(task["State"], task["Restarts"]) for task in good_tasks] == [("running", 0)] * 2
    assert "handshake was aborted" not in stderr


# -- CoreDNS --------------------------------------------------------------------------------------

ZONE_HEADER = """\
$ORIGIN cluster.local.
$TTL 30
@ SOA ns hostmaster 1 7200 1800 86400 30
"""


@pytest.mark.parametrize("count", [10, 100], ids=["udp", "tcp"])
async def test_coredns(count, tmp_path):
    """A zone file holds the records that Kubernetes creates for a headless service."""
    coredns = require_program("coredns")
    service = "my-app.shop.svc.cluster.local"
    pods = [f"my-app-{number}.{service}" for number in range(count)]

    records = [f"{service}. A {address}\n" for address in addresses(count)]
    records += [f"{service}. SRV 0 1 4369 {pod}.\n" for pod in pods]
    (tmp_path / "zone").write_text(ZONE_HEADER + "".join(records))
    (tmp_path / "Corefile").write_text("cluster.local {\n  file zone\n}\n")

    async with open_isolated_host(tmp_path) as host, host.start(coredns, cwd=tmp_path) as server:
        await server.line("CoreDNS-")
        by_address = await host.run(*DISCOVER, f"dns:my_app@{service}")
        by_host_name = await host.run(*DISCOVER, f"dns-srv:my_app@{service}")

    assert set(by_address.split()) == node_names(addresses(count))
    assert set(by_host_name.split()) == node_names(pods)
