"""Parsing strategies from command-line arguments."""

from pathlib import Path

import pytest

import barnacle_trio
from barnacle_trio import ASK, ConfigurationError, NodeName, epmd
from barnacle_trio._core.strategy import discover
from barnacle_trio.strategies._spec import KINDS, depends_on_own_name, parse_words
from tests.support.platforms import needs_posix, set_home
from tests.support.programs import require_libpq

IN_HOME = str(Path("/home/me/x"))


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    set_home(monkeypatch, "/home/me")
    monkeypatch.setenv("FLY_APP_NAME", "my-app")
    monkeypatch.setenv("BARNACLE_GOSSIP_SECRET", "correct horse battery staple")


@pytest.mark.parametrize(
    ("words", "strategy"),
    [
        ("local-epmd", "local_epmd()"),
        ("local-epmd:a*,b*", "local_epmd(match=('a*', 'b*'))"),
        ("epmd:b@h,a@fdaa:0:1::3", "epmd(['a@fdaa:0:1::3', 'b@h'])"),
        ("peers-of:b@h,a@h", "peers_of(['a@h', 'b@h'])"),
        ("node-file:~/x", f"node_file({IN_HOME!r})"),  # shells expand only a leading ~
        ("erlang-hosts", "erlang_hosts()"),
        ("erlang-hosts:~/x", f"erlang_hosts({IN_HOME!r})"),
        ("dns:my-app.internal", "dns('my-app.internal')"),
        ("dns:app@a.internal,app@b.internal", "dns('a.internal', 'b.internal')"),
        ("dns:x@a,y@b", "merge(dns('a'), dns('b'))"),
        ("dns-srv:x@a,x@b", "dns_srv('a', 'b')"),
        ("postgres", "postgres('', channel='barnacle')"),
        ("postgres:my_cluster", "postgres('', channel='my_cluster')"),
        ("postgres:c@postgresql://me:secret@h/db", "postgres('host=h dbname=db', channel='c')"),
        ("kubernetes-dns:a@web,a@db", "merge(kubernetes_dns('web'), kubernetes_dns('db'))"),
        ("kubernetes-dns-srv:web.prod", "kubernetes_dns_srv('web', 'prod')"),
        ("kubernetes:selector=a=b%2Cc,lookup=pods,watch=no", "kubernetes('a=b,c', lookup='pods')"),
        ("kubernetes:service=web,cluster-domain=k8s,not_ready=yes", "kubernetes(service='web')"),
        ("fly", "fly('my-app')"),
        ("fly:my-app,x@other", "merge(fly('my-app'), fly('other'))"),
        ("gossip", "gossip('233.252.1.32:45892', secret=..., wire='libcluster')"),
        ("gossip:sealed,port=4000", "gossip('233.252.1.32:4000', secret=..., wire='sealed')"),
        ("gossip:insecure,interface=lo", "gossip('233.252.1.32:45892 on lo', insecure=True)"),
        (
            "gossip:insecure,group=ff15::7a,match=a@*,match=b@*",
            "gossip('[ff15::7a]:45892', insecure=True, match=('a@*', 'b@*'))",
        ),
        ("gossip:insecure,broadcast", "gossip('255.255.255.255:45892', insecure=True)"),
        ("local-epmd epmd:a@h", "merge(local_epmd(), epmd(['a@h']))"),
    ],
)
def test_parse_strategy(words, strategy):
    if "postgres" in words:
        require_libpq()
    assert repr(parse_words(words.split())) == strategy


def test_missing_environment_variable(monkeypatch):
    for word, name in (("gossip", "BARNACLE_GOSSIP_SECRET"), ("fly", "FLY_APP_NAME")):
        monkeypatch.delenv(name)
        with pytest.raises(ConfigurationError, match=name):
            parse_words([word])


def test_glob_as_basename(monkeypatch):
    calls = []

    def fake_fly(*queries, **options):
        calls.append({"queries": queries, **options})
        return epmd([])

    monkeypatch.setattr(barnacle_trio, "fly", fake_fly)
    for word in ("fly:shop-*@a", "fly:x@a", "fly:a"):
        parse_words([word])
    assert calls == [
        {"queries": (("a",),), "basename": ASK, "match": "shop-*"},
        {"queries": (("a",),), "basename": "x"},
        {"queries": (("a",),)},
    ]


async def test_fallback_match_and_remember():
    strategy = parse_words(["dns:x@a"], fallbacks=["epmd:x@h"], match=["x@*"], memory=Path("nodes"))
    inner = "fallback(remember(dns('a'), 'nodes'), epmd(['x@h']))"
    assert repr(strategy) == f"only({inner}, ('x@*',))"
    filtered = parse_words(["epmd:x@a,y@a,z@a"], match=["x", "z@*"])
    assert set(await filtered(NodeName("me@a"))) == {"x@a", "z@a"}


async def test_fallback_keeps_remembered_nodes(tmp_path):
    nodes = tmp_path / "nodes"
    memory = tmp_path / "memory.json"
    nodes.write_text("a@h\nb@h\n")

    async def discover_after_restart():
        words = [f"node-file:{nodes}"]
        strategy = parse_words(words, fallbacks=["epmd:seed@h"], memory=memory)
        return set((await discover(strategy, NodeName("me@h"))).nodes)

    assert await discover_after_restart() == {"a@h", "b@h"}
    nodes.unlink()
    for _ in range(2):
        assert await discover_after_restart() == {"a@h", "b@h", "seed@h"}


def test_depends_on_own_name():
    named = """
        local-epmd epmd:a@h dns:x@a dns:*@a fly:my-app gossip:insecure,match=a@*
        kubernetes-dns-srv:x@a.b kubernetes:service=web,basename=x*
    """
    unnamed = """
        dns:a dns-srv:a dns:x@a,b gossip:insecure kubernetes-dns:web kubernetes:selector=a=b
    """
    assert [*filter(depends_on_own_name, (named + unnamed).split())] == unnamed.split()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "no strategy was given"),
        (["nonsense"], "'nonsense' is not a strategy: use local-epmd"),
        (["local_epmd"], "'local_epmd' is not a strategy: did you mean local-epmd[:GLOB,...]?"),
        (["a@127.0.0.1"], "write epmd:a@127.0.0.1"),
        (["epmd"], "write epmd:NODE,..."),
        (["epmd:a@h,,b@h"], "write epmd:NODE,..."),
        (["local-epmd:"], "write local-epmd"),
        (["erlang-hosts:"], "write erlang-hosts[:FILE]"),
        (["peers-of"], "write peers-of:NODE,..."),
        (["node-file:"], "write node-file:FILE"),
        pytest.param(
            ["node-file:~no-such-user/x"],
            "'~no-such-user/x': ",
            marks=needs_posix("a user database"),
        ),
        (["dns:@a.internal"], "write dns:"),
        (["dns:app@"], "write dns:"),
        (["postgres:@host=h"], "write postgres[:CHANNEL"),
        (["postgres:my_cluster@"], "write postgres[:CHANNEL"),
        (["kubernetes-dns-srv:web"], "'web' has no namespace: write kubernetes-dns-srv:"),
        (["kubernetes"], "missing argument: write kubernetes:OPTION=VALUE,..."),
        (["kubernetes:app=my-app"], "'app=my-app' is not an option of kubernetes"),
        (["kubernetes:selector="], "'selector=' is not an option"),
        (["kubernetes:selector=a=b,watch=maybe"], "'watch=maybe' is not an option"),
        (["fly:"], "write fly["),
        (["gossip:insecure,secret=x"], "the argument of gossip is invalid"),
        (["gossip:insecure,port=x"], "'port=x' is not an option of gossip"),
    ],
)
def test_errors_show_correct_syntax(words, message):
    with pytest.raises(ConfigurationError) as caught:
        parse_words(words)
    assert message in str(caught.value)


def test_form_starts_with_name():
    for name, kind in KINDS.items():
        assert kind.form.startswith(name)
