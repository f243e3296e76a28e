"""The ``BARNACLE_TLS_*`` variables turn TLS on for nodes, clients and commands."""

import shlex

import pytest

from barnacle_trio import (
    ConfigurationError,
    NodeOptions,
    TlsOptions,
    epmd,
    open_client_node,
    open_node,
)
from barnacle_trio._node.config.tls_variables import read_tls_variables
from barnacle_trio.testing import open_memory_nodes
from tests.calls.remote.shop import nap
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import assert_fails, barnacle, environ, tls_flags
from tests.support.platforms import set_home
from tests.support.tls_lab import Lab


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)


def variables(tls):
    values = {"CERT": tls.cert, "KEY": tls.key, "CA": tls.ca, "PASSWORD": tls.password or ""}
    return {f"BARNACLE_TLS_{name}": str(value) for name, value in values.items()}


async def test_nodes_and_clients_use_the_variables(lab, monkeypatch, nursery):
    for name, value in variables(lab.encrypted("open sesame")).items():
        monkeypatch.setenv(name, value)

    async with (
        open_node(unique("worker"), cookie=COOKIE, tls=lab.options()) as worker,
        open_node(unique("shop"), cookie=COOKIE) as shop,
        open_client_node(epmd([worker.name]), cookie=COOKIE) as client,
    ):
        await nursery.start(worker.serve, nap)
        await shop.connect(worker.name)
        assert await client.run(nap, 0) == await shop.run(nap, 0) == 0


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ("CERT", "set BARNACLE_TLS_CA, or unset BARNACLE_TLS_CERT"),
        ("CA", "set BARNACLE_TLS_CERT, or unset BARNACLE_TLS_CA"),
        ("KEY", "set BARNACLE_TLS_CERT and BARNACLE_TLS_CA, or unset BARNACLE_TLS_KEY"),
    ],
)
async def test_incomplete_variables_are_an_error(monkeypatch, given, advice):
    monkeypatch.setenv(f"BARNACLE_TLS_{given}", "file.pem")
    with pytest.raises(ConfigurationError, match=f"{advice}$"):
        async with open_node(unique("shop"), cookie=COOKIE):
            pass


def test_values_from_an_env_file(monkeypatch, tmp_path):
    set_home(monkeypatch, tmp_path)
    values = {"CERT": "~/node.pem", "KEY": '""', "CA": "'~/ca.pem'", "CHECK_NAME": '"any"'}
    for name, value in values.items():
        monkeypatch.setenv(f"BARNACLE_TLS_{name}", value)
    expected = TlsOptions(tmp_path / "node.pem", None, tmp_path / "ca.pem", check_name="any")
    assert read_tls_variables() == expected
    assert TlsOptions("~/node.pem", None, "~/ca.pem", check_name="any") == expected

    monkeypatch.setenv("BARNACLE_TLS_CHECK_NAME", "off")
    with pytest.raises(ConfigurationError, match=r"BARNACLE_TLS_CHECK_NAME .*'any'.*'off'"):
        read_tls_variables()


@pytest.mark.parametrize(
    ("variable", "option", "connects"),
    [(None, None, False), ("any", None, True), ("any", "host", False), ("host", "any", True)],
)
async def test_check_name_option_overrides_the_variable(lab, variable, option, connects):
    shared = lab.options("cluster.example", check_name="any")
    env = environ(**variables(shared), BARNACLE_TLS_CHECK_NAME=variable)
    arguments = [] if option is None else ["--tls-check-name", option]
    async with open_node(unique("shared"), cookie=COOKIE, tls=shared) as node:
        result = await barnacle("ping", node.name, *arguments, env=env)
    assert (result.code == 0) == connects
    assert ("its certificate is for 'cluster.example'" in result.err) != connects


async def test_check_name_variable_does_not_apply_to_other_files(lab):
    shared = lab.options("cluster.example", check_name="any")
    env = environ(BARNACLE_TLS_CHECK_NAME="any")
    async with open_node(unique("shared"), cookie=COOKIE, tls=shared) as node:
        result = await barnacle("ping", node.name, *tls_flags(shared), env=env)
    assert "its certificate is for 'cluster.example'" in result.err


async def test_key_in_place_of_its_path_is_not_repeated(lab, monkeypatch):
    monkeypatch.setenv("BARNACLE_TLS_KEY", lab.options().key.read_text())
    with pytest.raises(ConfigurationError, match=r"^\w+ must be the path of a PEM file, not its"):
        async with open_node(unique("shop"), cookie=COOKIE):
            pass


async def test_other_settings_and_memory_nodes_ignore_the_variables(lab, monkeypatch):
    monkeypatch.setenv("BARNACLE_TLS_KEY", "missing.pem")
    tls = lab.options()
    flags = {"ERL_FLAGS": f"-name {unique('flags')} {shlex.join(lab.flags(tls)[:4])}"}
    async with (
        open_node(unique("argument"), cookie=COOKIE, tls=tls) as first,
        open_node(NodeOptions.from_erl_flags(flags), cookie=COOKIE) as second,
        open_memory_nodes("memory@h"),
    ):
        assert await first.ping(second.name)


@pytest.mark.parametrize(
    ("values", "error"),
    [
        (
            {"CERT_FILE": "secret.pem", "CA_FILE": "secret.pem"},
            "sets BARNACLE_TLS_CA_FILE, BARNACLE_TLS_CERT_FILE, but",
        ),
        ({"CERT": "a.pem", "CA": "b.pem", "KEYFILE": "secret"}, "sets BARNACLE_TLS_KEYFILE, but"),
        ({"CERT-FILE": "secret.pem"}, "sets BARNACLE_TLS_CERT-FILE, but"),
        ({"CERT": "", "CA": "", "CHECK_NAME": "any"}, "or unset BARNACLE_TLS_CHECK_NAME"),
        ({"PASSWORD": "secret"}, "or unset BARNACLE_TLS_PASSWORD"),
    ],
    ids=["misspelt paths", "misspelt key", "hyphen", "empty paths", "password"],
)
async def test_misspelt_or_partial_variables_are_an_error(node, monkeypatch, values, error):
    for name, value in values.items():
        monkeypatch.setenv(f"BARNACLE_TLS_{name}", value)

    for opening in (
        open_node(unique("shop"), cookie=COOKIE),
        open_client_node(epmd([node.name]), cookie=COOKIE),
    ):
        with pytest.raises(ConfigurationError, match=error) as caught:
            async with opening:
                pass
        assert "secret" not in str(caught.value)

    assert_fails(await barnacle("ping", node.name), 2, error)


@pytest.mark.parametrize("separator", [":", ": ", " ", "-", ":\n"])
def test_error_hides_a_password_in_the_name(monkeypatch, separator):
    # This is what `BARNACLE_TLS_PASSWORD:secret==` sets.
    monkeypatch.setenv(f"BARNACLE_TLS_PASSWORD{separator}secret", "=")
    with pytest.raises(ConfigurationError) as caught:
        read_tls_variables()
    assert f"BARNACLE_TLS_PASSWORD{separator[0]}***" in str(caught.value)
    assert "secret" not in str(caught.value).lower()


@pytest.mark.parametrize("service", ["BARNACLE_TLS", "BARNACLE_TLS_PROXY"])
def test_variables_of_a_kubernetes_service_do_not_count(monkeypatch, service):
    suffixes = ["SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTPS", "PORT", "PORT_443_TCP"]
    for suffix in [*suffixes, "PORT_443_TCP_ADDR", "PORT_443_TCP_PORT", "PORT_443_TCP_PROTO"]:
        monkeypatch.setenv(f"{service}_{suffix}", "443")
    assert read_tls_variables() is None


@pytest.mark.parametrize("name", ["BARNACLE_TLS", "BARNACLE_TLSCERT"])
async def test_variable_without_the_separator_is_an_error(monkeypatch, name):
    monkeypatch.setenv(name, "true")
    with pytest.raises(ConfigurationError, match=f"sets {name}, but"):
        async with open_node(unique("shop"), cookie=COOKIE):
            pass


@pytest.mark.parametrize("value", ["", " ", '""'])
async def test_empty_variables_count_as_unset(monkeypatch, caplog, value):
    monkeypatch.setenv("BARNACLE_TLS_CERT", value)
    monkeypatch.setenv("BARNACLE_TLS_CA_FILE", value)
    async with open_node(unique("shop"), cookie=COOKIE):
        assert caplog.messages == []


async def test_tls_argument_and_memory_nodes_ignore_misspelt_variables(lab, monkeypatch, caplog):
    monkeypatch.setenv("BARNACLE_TLS_CERT_FILE", "node.pem")
    async with (
        open_node(unique("argument"), cookie=COOKIE, tls=lab.options()),
        open_memory_nodes("memory@h"),
    ):
        assert caplog.messages == []


@pytest.mark.slow
async def test_commands_use_the_variables(lab):
    shared = lab.options("cluster.example", check_name="any")
    async with (
        open_node(unique("own"), cookie=COOKIE, tls=(own := lab.options(file="own"))) as first,
        open_node(unique("shared"), cookie=COOKIE, tls=shared) as second,
    ):
        for command in "ping", "doctor", "status":
            result = await barnacle(command, first.name, env=environ(**variables(own)))
            assert result.code == 0, result

        arguments = "ping", second.name, "--tls-check-name", "any"
        assert (await barnacle(*arguments, env=environ(**variables(shared)))).code == 0


@pytest.mark.slow
async def test_refused_command_gets_advice_that_works(lab, nursery):
    worker_tls = lab.options("127.0.0.1", file="worker")
    async with open_node(unique("worker"), cookie=COOKIE, tls=worker_tls) as worker:
        await nursery.start(worker.serve, nap)
        env = environ(**variables(lab.options("10.1.2.3")), BARNACLE_STRATEGY=f"epmd:{worker.name}")

        result = await barnacle("call", "nap", "0", "--timeout", "3", env=env)
        assert "set BARNACLE_NAME=NAME@HOST" in result.err
        assert "host=" not in result.err

        result = await barnacle("call", "nap", "0", env=env | {"BARNACLE_NAME": "ann@10.1.2.3"})
        assert (result.code, result.out) == (0, "0.0\n"), result


@pytest.mark.parametrize("name", ["CERT", "KEY", "CA", "CHECK_NAME"])
@pytest.mark.parametrize(
    "rest", [" BARNACLE_TLS_PASSWORD=hunter2", ",BARNACLE_COOKIE=hunter2", "\nPGPASSWORD=hunter2"]
)
async def test_swallowed_variable_is_not_shown(monkeypatch, name, rest):
    monkeypatch.setenv("BARNACLE_TLS_CERT", "node.pem")
    monkeypatch.setenv("BARNACLE_TLS_CA", "ca.pem")
    monkeypatch.setenv(f"BARNACLE_TLS_{name}", f"file.pem{rest}")
    with pytest.raises(ConfigurationError, match=f"^BARNACLE_TLS_{name} .* quotes") as caught:
        read_tls_variables()
    assert "hunter2" not in str(caught.value)


def test_existing_path_may_look_like_a_variable(monkeypatch, tmp_path):
    path = tmp_path / "O=shop CN=web.pem"
    path.touch()
    monkeypatch.setenv("BARNACLE_TLS_CERT", str(path))
    monkeypatch.setenv("BARNACLE_TLS_CA", str(path))
    assert read_tls_variables().cert == path
