"""Follow the recipe for TLS in docs/guides/network.md, with its commands as they are printed."""

import re
import shlex
import subprocess
import sys

import pytest

from barnacle_trio import open_node
from tests.cli import served
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cli_lab import barnacle, environ, run_python, serving
from tests.support.erlang import erlangs
from tests.support.pages import PAGES, blocks
from tests.support.platforms import needs_posix
from tests.support.programs import require_program
from tests.support.tls_lab import LOAD_TLS

pytestmark = [pytest.mark.slow, pytest.mark.real_time, needs_posix("a shell")]

PAGE = "docs/guides/network.md"
CLIENT = f"""
from barnacle_trio import blocking
from {served.__name__} import echo

with blocking.Client() as client:
    print(client.run(echo, "hello")["args"])
"""


def texts(language):
    return [block.text for block in blocks(language) if block.page == PAGE]


def run_shell(script, folder):
    command = ["sh", "-ec", script]
    return subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True).stdout


@pytest.fixture
def variables(tmp_path):
    """Run the recipe in ``tmp_path``, and return the variables that it exports."""
    require_program("openssl")
    if not run_shell("openssl version", tmp_path).startswith("OpenSSL 3"):
        pytest.skip("needs OpenSSL 3")
    exported = run_shell("".join([*texts("sh"), "env"]), tmp_path)
    return dict(re.findall(r"^(BARNACLE_TLS_\w+)=(.*)$", exported, re.MULTILINE))


def test_only_the_owner_can_read_a_key(variables, tmp_path):
    keys = [path for path in tmp_path.iterdir() if "PRIVATE KEY" in path.read_text()]
    assert keys == [tmp_path / variables["BARNACLE_TLS_CERT"]]
    assert keys[0].stat().st_mode & 0o077 == 0


async def test_worker_client_and_commands(variables, tmp_path):
    files = {name: str(tmp_path / value) for name, value in variables.items() if ".pem" in value}
    env = environ(**variables | files)
    async with serving(served.__name__, env=env) as worker:
        for command in "ping", "doctor", "status", "functions":
            result = await barnacle(command, worker.name, env=env)
            assert (result.code, result.err) == (0, ""), result
        assert (await barnacle("call", "echo", env=env)).code == 0

        client_env = env | {"BARNACLE_STRATEGY": f"epmd:{worker.name}"}
        async with run_python("-c", CLIENT, env=client_env) as client:
            result = await client.end(None)
        assert (result.out, result.err) == ("['hello']\n", "")

        assert "pang" in (await barnacle("ping", worker.name)).err


@pytest.mark.parametrize("otp", erlangs("ssl"))
async def test_beam_node(otp, variables, tmp_path, monkeypatch):
    [options] = texts("erlang")
    if otp.version == "25":
        replacement = re.search(r"On OTP 25, replace .* `(.*)`", PAGES[PAGE])[1]
        options = options.replace("{server_name_indication, disable}", replacement)
    optfile = tmp_path / "ssl.conf"
    optfile.write_text(options.replace("/etc/shop", str(tmp_path)))
    printed = re.search(r"`(-proto_dist .*?)`", PAGES[PAGE])[1].replace("/etc/shop", str(tmp_path))
    flags = (*shlex.split(printed), "-eval", " ".join(LOAD_TLS.split()))

    monkeypatch.chdir(tmp_path)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    async with (
        open_node(unique("dialling"), cookie=COOKIE, hidden=True) as dialling,
        open_node(unique("dialled"), cookie=COOKIE) as dialled,
        open_beam(otp, flags=flags) as beam,
    ):
        assert await dialling.ping(beam.name)
        assert await beam.eval(f"net_adm:ping('{dialled.name}')") == "pong"


def test_systemd_accepts_the_lines(tmp_path):
    [lines] = texts("ini")
    unit = tmp_path / "shop.service"
    unit.write_text(f"[Service]\nExecStart={sys.executable}\n{lines}")
    command = [require_program("systemd-analyze"), "verify", unit]
    result = subprocess.run(command, capture_output=True, check=True, text=True)
    assert str(unit) not in result.stderr  # Unknown keys are only warnings.
