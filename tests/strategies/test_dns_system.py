"""Checks that the `dns` strategy finds the same addresses as glibc, for many resolver files.

The lookups run on an isolated host that has these files in ``/etc``, and dnsmasq on port 53.
"""

import json
import subprocess
import sys

import pytest

from tests.support.process import ROOT
from tests.support.programs import require_program

pytestmark = pytest.mark.needs_hosts

SERVER = "nameserver 127.0.0.1\n"
APP = {"10.0.0.7", "fd00::7"}


@pytest.fixture(scope="module")
def look_up(tmp_path_factory):
    """Provide a function that returns the results of glibc and of the strategy."""
    require_program("dnsmasq")
    folder = tmp_path_factory.mktemp("host")
    program = [sys.executable, "-m", "tests.support.resolver_program", str(folder)]
    with subprocess.Popen(
        ["unshare", "--mount", "--net", "--uts", *program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    ) as process:

        def look_up(name, **case):
            process.stdin.write(json.dumps({"name": name, "hosts": "", **case}) + "\n")
            process.stdin.flush()
            return json.loads(process.stdout.readline())

        try:
            assert process.stdout.readline() == "ready\n"
            yield look_up
        finally:
            process.stdin.close()  # This makes it stop its server and exit.
            process.wait(20)


@pytest.fixture
def check(look_up):
    """Provide a function that checks that glibc and the strategy both find given addresses."""

    def check(name, wanted, kind="complete", **case):
        found = look_up(name, **case)
        assert set(found["glibc"]) == wanted, found
        assert set(found["ours"]) == wanted, found
        assert found["kind"] == kind, found

    return check


# -- the search list ------------------------------------------------------------------------------

SEARCHES = [
    ("app.example.test", "search text.test\noptions ndots:5\n", APP),
    ("app.example.test", "search text.test\n", APP),
    ("app.example.test.", "search text.test\noptions ndots:5\n", APP),
    ("app", "search text.test corp.test\n", {"10.0.0.8"}),
    ("app", "search missing.test text.test corp.test\n", {"10.0.0.8"}),
    ("web", "search text.test two.test one.test\n", {"10.0.0.2"}),
    ("app", "search example.test corp.test\n", APP),
    ("app", "domain corp.test\n", {"10.0.0.8"}),
    ("app", "search one.test\nsearch corp.test\n", {"10.0.0.8"}),
    ("app", "search\tcorp.test\t\n", {"10.0.0.8"}),
    ("app", "search .corp.test\n", {"10.0.0.8"}),
    ("app", "search corp.test.\n", {"10.0.0.8"}),
    ("app.corp", "search test\n", {"10.0.0.8"}),
    ("app", "search corp.test\0 example.test\n", {"10.0.0.8"}),
    ("app", "search one.test\xc2\xa0corp.test example.test\n", APP),
    ("both.test", "search . test\noptions ndots:3\n", {"10.0.0.9"}),
    # The number of dots decides which name is tried first.
    *(
        ("both.test", f"search test\noptions {options}\n", {"10.0.0.9"})
        for options in ("", "ndots:-15", "ndots:0", "ndots:x", "ndots=2 xndots:2",
                        "ndots:2\noptions rotate\noptions ndots:1")
    ),
    *(
        ("both.test", f"search test\noptions {options}\n", {"10.0.0.10"})
        for options in ("ndots:2", "rotate  ndots:2x", "ndots: 2", "ndots:99", "ndots:-1")
    ),
    # The list ends at the first invalid domain.
    *(
        case
        for domain in ("a..b", "..", "x" * 70)
        for case in (
            ("app", f"search {domain} corp.test\n", set()),
            ("app", f"search corp.test {domain}\n", {"10.0.0.8"}),
            ("both.test", f"search {domain}\noptions ndots:5\n", {"10.0.0.9"}),
        )
    ),
]  # fmt: skip


@pytest.mark.parametrize(("name", "conf", "wanted"), SEARCHES)
def test_search_continues_until_addresses(check, name, conf, wanted):
    check(name, wanted, "complete" if wanted else "failed", conf=SERVER + conf)


@pytest.mark.parametrize("conf", [SERVER, "", None])
def test_search_defaults_to_host_domain(check, conf):
    check("app", {"10.0.0.8"}, host="machine.corp.test", conf=conf)
    check("app", set(), "failed", host="machine", conf=conf)


def test_environment_overrides_conf(check):
    conf = f"{SERVER}search corp.test\noptions ndots:1\n"
    check("app", APP, conf=conf, LOCALDOMAIN="one.test example.test")
    check("app", set(), "failed", conf=conf, LOCALDOMAIN="")
    for options, wanted in (("", "10.0.0.9"), ("ndots:2", "10.0.0.10"), ("\nndots:2", "10.0.0.9")):
        check("both.test", {wanted}, conf=conf, LOCALDOMAIN="test", RES_OPTIONS=options)


# -- servers and options --------------------------------------------------------------------------


@pytest.mark.parametrize(
    "conf",
    [
        None,
        "",
        "# nothing\n; at all\n",
        "search test\n",
        "nameserver localhost\n",
        "nameserver\n",
        "nameserver 127.0.0.1;\n",
        "nameserver localhost\nnameserver 127.0.0.1\n",
        "nameserver 127.0.0.1 # the cache\n",
        "nameserver 127.0.0.1\r\n",
        "nameserver\t127.1\n",
        "nameserver 0.0.0.0\n",
        "nameserver ::\n",
        "nameserver ::1\n",
        "nameserver ::1%lo\n",
        "nameserver ::1%nowhere\n",
        "nameserver ::ffff:127.0.0.1\n",
        "nameserver fe80::53%eth0\n",
        " nameserver 127.0.0.9\n",
        "NAMESERVER 127.0.0.9\n",
        "nameserver 127.0.0.1\n# caf\xe9\n",
        "nameserver 127.0.0.1\nnameserver caf\xe9\n",
        "\0\nnameserver 127.0.0.1\n",
        "nameserver 127.0.0.1",
    ],
)
def test_invalid_nameserver_line_is_skipped(check, conf):
    check("app.example.test", APP, conf=conf)


def test_byte_order_mark_and_crlf_are_read(look_up):
    """The strategy reads the file as intended, whereas glibc skips what it cannot parse."""
    conf = "nameserver 127.0.0.1\r\nsearch corp.test\r\n".encode("utf-8-sig").decode("latin-1")
    assert look_up("app", conf=conf)["ours"] == ["10.0.0.8"]


@pytest.mark.parametrize(
    "options",
    [
        *("timeout:0", "timeout:-3", "timeout:x", "timeout:", "timeout", "timeout:9999999999"),
        *("attempts:1 timeout:1", "attempts:99", "use-vc", "edns0", "single-request"),
        *("single-request-reopen", "rotate", "inet6 trust-ad debug no-reload nonsense:7"),
    ],
)
def test_options_do_not_break_lookup(check, options):
    check("app.example.test", APP, conf=f"{SERVER}options {options}\n")
    check("app.example.test", APP, conf=SERVER, RES_OPTIONS=options)


def test_no_aaaa_option(check):
    conf = f"{SERVER}options no-aaaa\n"
    check("app.example.test", {"10.0.0.7"}, conf=conf)
    check("six.test", set(), conf=conf)


def test_fourth_server_is_ignored(check):
    silent = "".join(f"nameserver 127.0.0.{number}\n" for number in (7, 8, 9))
    conf = f"{silent}{SERVER}options timeout:1 attempts:1\n"
    check("app.example.test", set(), "failed", conf=conf)


# -- the file of hosts ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "hosts", "wanted"),
    [
        ("away", "10.1.1.1 away\n", {"10.1.1.1"}),
        ("away", "  10.1.1.1\tx  away y\r\n", {"10.1.1.1"}),
        ("Away.Test", "10.1.1.1 AWAY.test # c\nfd00::9 away.test\n", {"10.1.1.1", "fd00::9"}),
        ("away", "10.1.1.1 away\n10.1.1.2 away\n10.1.1.3 away2\n", {"10.1.1.1", "10.1.1.2"}),
        ("away", "10.1.1.1 caf\xe9 away", {"10.1.1.1"}),
        ("away", "10.1.1.1 away\0 x\n", {"10.1.1.1"}),
        ("away.", "10.1.1.1 away.\n", {"10.1.1.1"}),
        ("localhost", "127.0.0.1 localhost\n::1 localhost\n", {"127.0.0.1", "::1"}),
        ("app.example.test", "10.1.1.1 app.example.test\n", {"10.1.1.1"}),
        ("app.example.test.", "10.1.1.1 app.example.test\n", APP),
        ("app", "10.1.1.1 app.corp.test\n", {"10.0.0.8"}),
        ("app", "10.1.1.1 # app\n#10.1.1.1 app\n", {"10.0.0.8"}),
        ("app", "10.1.1.1\xc2\xa0app\n10.1.1.1 x\x1capp\n", {"10.0.0.8"}),
        ("app", "10.1.1 app\n010.1.1.1 app\nfe80::1%eth0 app\napp\n", {"10.0.0.8"}),
    ],
)
def test_hosts_file_takes_precedence(check, name, hosts, wanted):
    check(name, wanted, conf=f"{SERVER}search corp.test\n", hosts=hosts)


def test_hosts_file_miss_uses_dns(check):
    hosts = "fd00::9 app.example.test\n"
    check("app.example.test", {"10.0.0.7"}, conf=SERVER, hosts=hosts, database="ahostsv4")
    check("away", {"10.1.1.1"}, conf="nameserver 127.0.0.9\n", hosts="10.1.1.1 away\n")


@pytest.mark.parametrize("name", ["own.test", "machine"])
def test_own_hosts_entry_does_not_hide_peers(look_up, name):
    """A container's hosts file lists its own name, so glibc finds no other host."""
    conf = f"{SERVER}search corp.test\noptions ndots:5\n"  # DNS has no such name in this domain.
    found = look_up("own.test", conf=conf, hosts=f"10.0.0.3 own.test {name}\n", host=name)
    assert (found["glibc"], found["kind"]) == (["10.0.0.3"], "complete")
    assert found["ours"] == ["10.0.0.3", "10.0.0.4"]


def test_name_only_in_hosts_file(check):
    case = {"hosts": "10.0.0.3 machine\n", "host": "machine"}
    check("machine", {"10.0.0.3"}, conf=SERVER, **case)
    silent = "nameserver 127.0.0.9\noptions timeout:1 attempts:1\n"
    check("machine", {"10.0.0.3"}, "partial", conf=silent, **case)
