"""Node names, environment variables and strategy strings, including common mistakes."""

import errno
import json
import shlex
import time
import traceback

import pytest

from barnacle_trio import (
    ConfigurationError,
    CookieRejected,
    DiscoveryError,
    FixedPort,
    NodeName,
    PeerUnreachable,
    configured,
    epmd,
    open_client_node,
    open_node,
    remember,
)
from barnacle_trio._beam.connections import tcp
from barnacle_trio._core.strategy import discover
from barnacle_trio.cli._options import parse_listen
from barnacle_trio.strategies._spec import parse_words
from tests.support.beam import COOKIE, unique
from tests.support.platforms import set_home
from tests.support.programs import require_libpq

INVALID_HOSTS = [
    "127.0.0.1/8",
    "127.0.0.1:9100",
    "127.0.0.256",
    "127.0.0.1,",
    "127.0.0",
    "http://127.0.0.1",
    "127.0.0.07",
    "localhost:9100",
    "localhost;",
    "::1::",
    "127.2.3.4.5",
]


@pytest.fixture(autouse=True)
def _home(monkeypatch, tmp_path):
    set_home(monkeypatch, tmp_path)


def write_cookie_file(home, cookie):
    path = home / ".erlang.cookie"
    path.write_text(cookie)
    path.chmod(0o400)


@pytest.mark.parametrize("host", INVALID_HOSTS)
async def test_invalid_host_is_rejected_only_by_nodes(host):
    name = NodeName(f"app@{host}")
    assert await epmd([name])(NodeName("me@h")) == {name}

    message = "neither an address nor a host name"
    with pytest.raises(ValueError, match=message):
        async with open_node(name, cookie=COOKIE):
            pass

    async with open_node(unique("a"), cookie=COOKIE) as node:
        with pytest.raises(ValueError, match=message) as caught:
            await node.connect(name)
    assert isinstance(caught.value, PeerUnreachable)


async def test_short_loopback_address():
    name = NodeName(unique("e")).basename + "@127.1"
    async with (
        open_node(name, cookie=COOKIE, listen=("127.0.0.1", 0)),
        open_node(unique("a"), cookie=COOKIE) as node,
    ):
        await node.connect(name)
        assert name in await node.list_nodes()


async def test_remember_reads_unusual_names(tmp_path):
    names = {"a@10.0.0.7", "w@10.0.0.7:9000", "e@127.1"}
    path = tmp_path / "nodes.json"
    path.write_text(json.dumps({"version": 1, "nodes": dict.fromkeys(names, int(time.time()))}))

    async def failing(local):
        raise DiscoveryError("down")

    answer = await discover(remember(failing, path), NodeName("me@h"))
    assert answer.nodes == names


@pytest.mark.parametrize("empty", ["", "\n"])
async def test_empty_variables_are_unset(empty, monkeypatch):
    name = unique("flags")
    monkeypatch.setenv("ERL_FLAGS", f"-name {name} -setcookie {COOKIE}")
    for variable in ("BARNACLE_NAME", "BARNACLE_COOKIE", "BARNACLE_STRATEGY"):
        monkeypatch.setenv(variable, empty)

    async with open_node() as node, open_node(unique("peer"), cookie=COOKIE) as peer:
        assert node.name == name
        await node.connect(peer.name)

    with pytest.raises(ConfigurationError, match="no strategy was given"):
        configured()


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", "\n \n"])
async def test_cookie_variable_with_line_end(line_end, monkeypatch):
    monkeypatch.setenv("BARNACLE_COOKIE", COOKIE + line_end)
    async with open_node(unique("a")) as node, open_node(unique("b"), cookie=COOKIE) as peer:
        await node.connect(peer.name)
        assert peer.name in await node.list_nodes()


@pytest.mark.parametrize(
    "cookie",
    ["${HUNTER}", "$(HUNTER) ", '"${HUNTER:-x}"', "$HUNTER_2", "$COOKIE", "$(cat /run/HUNTER)"],
)
async def test_unexpanded_cookie_is_refused(cookie, monkeypatch):
    async def assert_refused(opening):
        with pytest.raises(ConfigurationError, match="was not expanded") as caught:
            async with opening:
                pass
        assert "HUNTER" not in str(caught.value)

    await assert_refused(open_node(unique("a"), cookie=cookie))
    await assert_refused(open_node(unique("a"), cookie=COOKIE, cookies={"db@*": cookie}))
    monkeypatch.setenv("ERL_FLAGS", shlex.join(["-setcookie", cookie]))
    await assert_refused(open_node(unique("a")))
    monkeypatch.setenv("BARNACLE_COOKIE", cookie)
    await assert_refused(open_client_node(epmd([])))

    async with open_node(unique("a"), insecure_cookie=True):
        pass


@pytest.mark.parametrize(
    "cookie", ["$2b$12$N9qo8uLOickgx2ZM", "$Xk3_P9q(z)LmN{8}aB", "$QWERTZUIOP"]
)
async def test_cookie_may_start_with_a_dollar(cookie, monkeypatch, caplog):
    monkeypatch.setenv("BARNACLE_COOKIE", cookie)
    async with open_node(unique("a")) as node, open_node(unique("b"), cookie=cookie) as peer:
        assert await node.ping(peer.name)
    assert caplog.messages == []


async def test_quoted_cookie_is_kept_with_warning(monkeypatch, caplog):
    cookie = '"hunter2"'
    monkeypatch.setenv("BARNACLE_COOKIE", cookie)
    async with open_node(unique("a")) as node, open_node(unique("b"), cookie=cookie) as peer:
        await node.connect(peer.name)

    assert "BARNACLE_COOKIE" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize("in_file", [None, "hunter2", COOKIE])
async def test_rejected_cookie_names_its_source(in_file, monkeypatch, tmp_path):
    monkeypatch.setenv("BARNACLE_COOKIE", "hunter2")
    if in_file is not None:
        write_cookie_file(tmp_path, in_file)

    async with open_node(unique("a")) as node, open_node(unique("b"), cookie=COOKIE) as peer:
        with pytest.raises(CookieRejected, match="BARNACLE_COOKIE") as caught:
            await node.connect(peer.name)

    message = str(caught.value)
    assert (".erlang.cookie" in message) == (in_file == COOKIE)
    assert "hunter2" not in message
    assert COOKIE not in message


@pytest.mark.parametrize("template", ['"{}"', "'{}'", "{}\n", " {} "])
async def test_name_variable_is_unquoted(template, monkeypatch):
    name = unique("env")
    monkeypatch.setenv("BARNACLE_NAME", template.format(name))
    async with open_node(cookie=COOKIE) as node:
        assert node.name == name


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("$(POD_NAME)", "not expanded"),
        ("app@${POD_IP}", "not expanded"),
        ("$POD_NAME@127.0.0.1", "not expanded"),
        ('"app@127.0.0.1', "quote"),
        ("app@127.0.0.1:9000", "neither an address"),
    ],
)
async def test_invalid_name_variable(name, cause, monkeypatch):
    monkeypatch.setenv("BARNACLE_NAME", name)
    with pytest.raises(ConfigurationError, match=f"BARNACLE_NAME.*{cause}"):
        async with open_node(cookie=COOKIE):
            pass


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('local-epmd:"worker*"', "local_epmd(match=('worker*',))"),
        ("local-epmd:'a*','b*'", "local_epmd(match=('a*', 'b*'))"),
        ('"local-epmd epmd:a@h"', "merge(local_epmd(), epmd(['a@h']))"),
        ("epmd:a@h, b@h", "epmd(['a@h', 'b@h'])"),
        ("epmd:a@h , b@h local-epmd", "merge(epmd(['a@h', 'b@h']), local_epmd())"),
        ('epmd:"a@h, b@h"', "epmd(['a@h', 'b@h'])"),
        ("EPMD:a@h", "epmd(['a@h'])"),
        ('node-file:"my nodes"', "node_file('my nodes')"),
        ('"postgres:c@host=h password=x"', "postgres('host=h', channel='c')"),
        ("postgres:'c@host=h password=x'", "postgres('host=h', channel='c')"),
        ("postgres:c@\"host=h password='x y'\"", "postgres('host=h', channel='c')"),
        # Quotes and backslashes that have always been part of a value.
        ("node-file:o'b node-file:d'a", 'merge(node_file("o\'b"), node_file("d\'a"))'),
        (r"node-file:C:\nodes", r"node_file('C:\\nodes')"),
        ("node-file:a, local-epmd", "merge(node_file('a,'), local_epmd())"),
        ("postgres:c@postgresql://u:'x'@h/db", "postgres('host=h dbname=db', channel='c')"),
        (r"postgres:c@dbname='a\'b'", "postgres(\"dbname=a'b\", channel='c')"),
        ('postgres:"c"', "postgres('', channel='\"c\"')"),
    ],
)
def test_strategy_string(text, expected, monkeypatch):
    if "postgres" in text:
        require_libpq()
    monkeypatch.setenv("BARNACLE_STRATEGY", text)
    assert repr(configured()) == expected
    assert repr(configured(text)) == expected


@pytest.mark.parametrize(
    "text",
    [
        "postgres:c@host=h password=hunter2",
        "postgres:c@password=my hunter2",
        "postgres:c@host=h,password=hunter2",
        "postgres:c@port=1;pasword=hunter2",
        "postgres:c@sslmode=require&password=hunter2",
        '"postgres:c@host=h password=hunter2',
        '"postgres:host=h password=hunter2"',
        "postgres:postgresql://h/db?password=hunter2",
        "postgres c@postgresql://ann:hunter2@h/db",
        "postgres://ann:hunter2@h/db",
        "postgresql://ann:hunter2@h/db",
        "postgers:c@postgresql://ann:hunter2@h/db",
        "postgres=c@password=hunter2",
        "ann:hunter2@h",
        "epmd:a@h, ann:hunter2@h",
        "epmd:ann:hunter2@h/db",
        "dns:c@postgresql://ann:hunter2@h/db",
        "node-file:postgresql://ann:hunter2@h/db",
        "local-epmd:c@password=hunter2",
        "gossip:secret=hunter2",
        "gossip:hunter2",
        "gossip hunter2",
        "kubernetes:service=web,token=hunter2",
    ],
)
def test_strategy_error_hides_secret(text, monkeypatch):
    monkeypatch.setenv("BARNACLE_GOSSIP_SECRET", "correct horse battery staple")
    monkeypatch.setenv("BARNACLE_STRATEGY", text)
    with pytest.raises(ConfigurationError, match="BARNACLE_STRATEGY") as caught:
        configured()

    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_fallback_error_hides_secret():
    with pytest.raises(ConfigurationError, match="in quotes") as caught:
        parse_words(["local-epmd", "hunter2"], fallbacks=["postgres:c@password=my"])

    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "spec", ["dns:web@a,dns:worker@b", "epmd:a@h,EPMD:b@h", "dns:a,postgres:c@password=hunter2"]
)
def test_comma_between_strategies_is_refused(spec):
    with pytest.raises(ConfigurationError, match="separate strategies with spaces") as caught:
        configured(spec)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("item", ["dns@fd00::1", "postgres:4369", "postgres", "fd00::1"])
def test_item_may_resemble_strategy(item):
    assert item in repr(configured(f"local-epmd:a,{item}"))


async def test_space_in_cookie_variable_is_logged(monkeypatch, caplog):
    monkeypatch.setenv("BARNACLE_COOKIE", f"{COOKIE} ")
    async with open_node(unique("a")) as node, open_node(unique("b"), cookie=f"{COOKIE} ") as peer:
        await node.connect(peer.name)
    assert "the cookie in BARNACLE_COOKIE begins or ends with a space" in caplog.text


def test_unexpanded_variable_in_strategy(monkeypatch, caplog):
    monkeypatch.setenv("BARNACLE_STRATEGY", "local-epmd:$(APP)*")
    configured()
    assert "BARNACLE_STRATEGY" in caplog.text
    assert "not expanded" in caplog.text

    monkeypatch.setenv("BARNACLE_STRATEGY", "$(STRATEGY)")
    with pytest.raises(ConfigurationError, match="not expanded"):
        configured()


async def test_host_name_in_listen_names_both_wildcards():
    with pytest.raises(ConfigurationError, match=r"0\.0\.0\.0 for all IPv4 .* :: for all IPv6"):
        async with open_node("a@::1", cookie=COOKIE, listen=("app.invalid", 0)):
            pass


@pytest.mark.parametrize(
    ("host", "mapper", "option"),
    [
        ("192.0.2.7", None, "0.0.0.0:9100"),
        ("192.0.2.7", FixedPort(9200), "0.0.0.0:9200"),
        ("2001:db8::7", None, '"[::]:9100"'),
    ],
)
async def test_advice_for_a_forwarded_address(host, mapper, option, autojump_clock, monkeypatch):
    def lack_address(_addresses, _port):
        raise OSError(errno.EADDRNOTAVAIL, "no such address")

    # Some machines allow binding to any address.
    monkeypatch.setattr(tcp, "listen_on", lack_address)
    with pytest.raises(ConfigurationError) as caught:
        async with open_node(f"app@{host}", cookie="c" * 32, epmd=mapper):
            pass

    wildcard, port = parse_listen(option.strip('"'))
    assert f'listen=("{wildcard}", {port}) or --listen {option}.' in str(caught.value)
