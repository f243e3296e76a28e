"""Tests of connection strings for the `postgres` strategy: parsing, errors and secrecy."""

import os
import socket
import subprocess
import sys
import traceback

import pytest
import trio
import trio.testing

from barnacle_trio import ConfigurationError, postgres
from tests.support.programs import require_libpq, skip_reason

pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)

import psycopg

from barnacle_trio._postgres.dsn import encode_conninfo, parse_dsn, resolve


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch):
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


def servers(dsn):
    return [
        (target.get("host") or None, target.get("hostaddr") or None, target.get("port") or None)
        for target in parse_dsn(dsn).targets()
    ]


@pytest.mark.parametrize(
    ("dsn", "expected"),
    [
        ("host=a,b port=7", [("a", None, "7"), ("b", None, "7")]),
        ("host=a,b hostaddr=10.0.0.1,", [("a", "10.0.0.1", "5432"), ("b", None, "5432")]),
        ("service=mine", [(None, None, None)]),
        ("postgresql://u:p@@abstract/db", [("@abstract", None, "5432")]),
        ("postgresql://u:p@%2Frun%2Fpostgresql:5433/db", [("/run/postgresql", None, "5433")]),
        ("postgres://a:1,[::1]:2,c/db", [("a", None, "1"), ("::1", None, "2"), ("c", None, None)]),
        ("postgresql://a/db?user=me@elsewhere", [("a", None, "5432")]),
        ("postgresql://u:p:?#[p%2F%40@a:1/db", [("a", None, "1")]),
        ("postgresql://", [(None, None, "5432")]),
    ],
)
def test_targets_are_in_order(dsn, expected):
    assert servers(dsn) == expected


def test_defaults_from_environment_and_service(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("PGHOST", "a,b")
        patch.setenv("PGPORT", "5433")
        assert servers("") == [("a", None, "5433"), ("b", None, "5433")]
        assert servers("host=c") == [("c", None, "5433")]
        # An empty port selects libpq's default and overrides the environment.
        assert [target["port"] for target in parse_dsn("postgresql://a,b:7/db").targets()] == [
            "",
            "7",
        ]
    service_file = tmp_path / "pg_service.conf"
    monkeypatch.setenv("PGSERVICEFILE", str(service_file))
    service_file.write_text(
        "[several]\nhost=a,b\nport=7\nconnect_timeout=3\n[one]\nhostaddr=10.0.0.1\nport=5433\n"
    )
    assert servers("service=several") == [("a", None, "7"), ("b", None, "7")]
    assert parse_dsn("service=several").connect_timeout == 3
    assert servers("service=several host=c") == [("c", None, "7")]
    assert servers("service=several port=1,2") == [("a", None, "1"), ("b", None, "2")]
    assert servers("service=one") == [(None, "10.0.0.1", "5433")]
    monkeypatch.setenv("PGHOST", "elsewhere")
    assert servers("service=several") == [("a", None, "7"), ("b", None, "7")]
    monkeypatch.setenv("PGSERVICE", "one")
    assert servers("") == [("elsewhere", "10.0.0.1", "5433")]
    service_file.write_text("[several]\nhost=d\n")
    assert servers("service=several") == [("d", None, "5432")]


@pytest.mark.parametrize(
    ("dsn", "message"),
    [
        ("postgresql://me:sesame@h/db?sslmode=require&schema=public", "'schema': remove it"),
        ("postgresql://me:sesame@h/db?pool%5Fsize=10", "'pool_size': remove it"),
        ("postgresql://me:sesame@h/db?ssl=true&pool=1", "'pool': remove it"),
        ("postgresql://me:sesame@h/db?ssl=false", "'ssl': did you mean 'sslmode'?"),
        ("jdbc:postgresql://h/db?password=sesame", "postgresql:// instead of jdbc:postgresql://"),
        ("ecto://me:sesame@h/db", "postgresql:// instead of ecto://"),
        ("postgresql://me:sesame%!@h/db", "write %25 for %"),
        ("postgresql+asyncpg://me:sesame@h/db?ssl=1", "instead of postgresql+asyncpg://"),
        ("me:sesame@h/db?ssl=1", "not a PostgreSQL connection string"),
        ("host=h password=open sesame", "single quotes around a value with spaces"),
        ("host=h db_name='a b' port=1", "'db_name': did you mean 'dbname'?"),
        ("host=h password=sesame pool_size=1", "after the password"),
        ("postgresql://me:sesame@h/db?sslmode=require\r\n", "sslmode ends with a newline"),
        ("host=a,b port=1,0", "port must be a number from 1 to 65535, got '0'"),
        ("connect_timeout=soon", "connect_timeout must be an integer, got 'soon'"),
        ("port=5432;password=sesame", "separate DSN parameters with spaces"),
        ("sslmode=require&password=sesame", "separate DSN parameters with spaces"),
        ("postgresql://me:sesame@h/db?options=-csearch_path=shop", "%3D for ="),
        ("host=h;password=open sesame=1", "password"),
        (None, "expected a string, got NoneType"),
        (b"postgresql://me:sesame@h/db", "expected a string, got bytes"),
        ("sslmode=on password=sesame", "verify-full"),
        ("host=a,b port=1,2,3", "lists 2 servers but 3 port value(s)"),
        ("host=a,b hostaddr=10.0.0.1", "lists 2 servers but 1 hostaddr value(s)"),
    ],
)
def test_invalid_dsn_messages(dsn, message):
    with pytest.raises(ConfigurationError) as caught:
        postgres(dsn)
    assert message in str(caught.value)
    assert "sesame" not in str(caught.value)


def test_environment_is_not_validated_early(monkeypatch):
    monkeypatch.setenv("PGSSLMODE", "on")
    monkeypatch.setenv("PGSERVICE", "nowhere")
    postgres("host=h")
    with pytest.raises(ConfigurationError, match="'pool'"):
        postgres("pool=1")


@pytest.mark.skipif(psycopg.pq.version() < 160000, reason="load_balance_hosts needs libpq 16")
def test_load_balancing_shuffles_hosts():
    hosts = ",".join(f"h{number}" for number in range(20))
    orders = {tuple(servers(f"host={hosts} load_balance_hosts=random")) for _ in range(5)}
    assert len(orders) > 1
    assert len({frozenset(order) for order in orders}) == 1


@pytest.mark.parametrize(
    ("dsn", "seconds"),
    [("", 5), ("connect_timeout=0", 5), ("connect_timeout=1", 2), ("connect_timeout=9", 9)],
)
def test_connect_timeout(dsn, seconds):
    assert parse_dsn(dsn).connect_timeout == seconds


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://me:sesame%zz@h/db",  # libpq's own error quotes the password.
        "postgresql://h/db?password=open&sesame=1", "host=h password='sesame", "host=h\0sesame",
        "postgresql://me:open@sesame@h/db",  # libpq takes the text after the first @ as the host.
        # libpq splits these URLs differently than a person would.
        "postgresql://me:sesame/open@h/db", "postgresql://sesame/me:open@h/db",
        "postgresql://me:sesame", "postgresql://me:1,sesame:2/open@h/db",
        "postgresql://me:open@[a?b]/sesame@h/db", "postgresql://?password=open@sesame",
        "postgresql://h/db?host=open@sesame", "dbname=postgresql://me:sesame@h/db", None,
    ],
)  # fmt: skip
def test_errors_do_not_leak_password(dsn):
    with pytest.raises(ConfigurationError) as caught:
        postgres(dsn)
    formatted = "".join(traceback.format_exception(caught.value))
    _, prefix, message = formatted.replace(repr(dsn), "").partition("invalid dsn for postgres()")
    assert prefix
    assert "sesame" not in message
    assert caught.value.__context__ is None


@pytest.mark.parametrize("password", ["7/same", "se@same", "s?a=b"])
def test_ambiguous_url_suggests_escapes(password):
    with pytest.raises(ConfigurationError, match=r"%2F for /.*%3F for .*%40 for @"):
        postgres(f"postgresql://me:{password}@h/db")
    escaped = password.replace("/", "%2F").replace("?", "%3F").replace("@", "%40")
    dsn = parse_dsn(f"postgresql://me:{escaped}@h/db")
    assert (dsn.parameters["password"], dsn.label) == (password, "host=h dbname=db")


def test_repr_hides_password():
    dsn = "postgresql://me:sesame@db.internal:5433/my_app?sslpassword=sesame"
    strategy = postgres(dsn, match=["a", "b"])
    assert repr(strategy) == (
        "postgres('host=db.internal port=5433 dbname=my_app', channel='barnacle', match=('a', 'b'))"
    )
    assert "sesame" not in repr(parse_dsn(dsn))


def test_special_characters_round_trip():
    parameters = {"host": "a", "password": r"it's a \ 'pass word'", "dbname": "", "user": "münchen"}
    assert psycopg.conninfo.conninfo_to_dict(encode_conninfo(parameters).decode()) == parameters
    for path, database in (("a%40b", "a@b"), ("a/b:c#d", "a/b:c#d"), ("a%3Fb?port=1", "a?b")):
        assert parse_dsn(f"postgresql://me:sesame@h/{path}").parameters["dbname"] == database


async def test_only_hostnames_are_resolved(monkeypatch):
    with_address = {"host": "db.internal", "hostaddr": "10.0.0.1"}
    for target in ({"host": "/run"}, {"host": "@abstract"}, {}, with_address):
        assert await resolve(target) == [target]
    assert {"host": "127.0.0.1", "hostaddr": "127.0.0.1"} in await resolve({"host": "127.0.0.1"})
    for host in ("x" * 64 + ".test", "db.invalid"):
        with pytest.raises(OSError, match=r"."), trio.fail_after(20):
            await resolve({"host": host})

    with trio.testing.assert_checkpoints():
        await resolve({"host": "127.0.0.1"})

    def getaddrinfo(*args):
        if args[-1] == socket.AI_NUMERICHOST:
            raise socket.gaierror("this is not an address")
        return [(0, 0, 0, "", (address, 0)) for address in ("fdaa::3", "10.0.0.1", "fdaa::3")]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    targets = await resolve({"host": "db.internal"})
    assert [target["hostaddr"] for target in targets] == ["fdaa::3", "10.0.0.1"]


WITHOUT_USER_NAME = """
import os
from barnacle_trio import postgres

postgres("postgresql://ann@db/first")  # This loads the modules, which the next user may not read.
os.setuid(54321)
postgres("postgresql://ann@db/second")
"""


@pytest.mark.needs_hosts  # It needs root.
def test_dsn_is_valid_under_a_user_id_without_a_name():
    require_libpq()
    subprocess.run([sys.executable, "-c", WITHOUT_USER_NAME], check=True)
