"""Tests for the DNS strategies with responses that only a scripted server can produce.

Most of these tests use a mock clock, so timeouts take no real time.
"""

import time

import dns.flags
import dns.message
import dns.rcode
import dns.version
import pytest
import trio

from barnacle_trio.strategies import dns as by_dns
from barnacle_trio.strategies import dns_srv, kubernetes_dns
from barnacle_trio.strategies._dns import lookup
from tests.support.dns_server import HOST, open_scripted_dns, refer, reply, resolver_for
from tests.support.process import WAIT_TIMEOUT
from tests.support.strategies import ask, kind_and_hosts, reason

A = "app.test 60 IN A 10.0.0.1"
AAAA = "app.test 60 IN AAAA fd00::1"
SOA = "test 60 IN SOA ns.test root.test 1 2 3 4 5"
NXDOMAIN = dns.rcode.NXDOMAIN
SERVFAIL = dns.rcode.SERVFAIL
REFUSED = dns.rcode.REFUSED
SILENCE = None


async def answer_of(script, *names, make=by_dns, listening=True, search=(), ndots=1, **options):
    async with open_scripted_dns(script, listening=listening) as port:
        resolver = resolver_for(port, search=search, ndots=ndots)
        return await ask(make(*(names or ["app.test"]), resolver=resolver, **options))


def by_type(**answers):
    """Return a script that gives an error, silence, or a list of records for each record type."""

    def script(query, _tcp):
        answer = answers[dns.rdatatype.to_text(query.question[0].rdtype)]
        if answer is SILENCE:
            return []
        if isinstance(answer, dns.rcode.Rcode):
            return [reply(query, rcode=answer, authority=[SOA])]
        return [reply(query, *answer, authority=[SOA])]

    return script


@pytest.mark.parametrize(
    ("four", "six", "expected", "error"),
    [
        (SERVFAIL, [AAAA], ("partial", {"fd00::1"}), "app.test. A: "),
        ([A], SERVFAIL, ("partial", {"10.0.0.1"}), "app.test. AAAA: "),
        ([A], SILENCE, ("partial", {"10.0.0.1"}), "app.test AAAA: timed out"),
        (SERVFAIL, [], ("partial", set()), "app.test. A: "),
        ([A], NXDOMAIN, ("complete", {"10.0.0.1"}), None),
        ([], NXDOMAIN, ("partial", set()), "app.test: no such name"),
    ],
)
async def test_one_failed_family_is_partial(autojump_clock, four, six, expected, error):
    """NXDOMAIN for one family counts only if the other family has no records."""
    answer = await answer_of(by_type(A=four, AAAA=six), records=["A", "AAAA"], timeout=30)
    assert kind_and_hosts(answer) == expected
    assert (reason(answer) or "").startswith(error or "")
    assert (error is None) == (reason(answer) is None)


@pytest.mark.parametrize("make", [by_dns, kubernetes_dns])
@pytest.mark.parametrize(
    ("local", "four", "six", "expected"),
    [
        ("a@10.0.0.9", [A], SERVFAIL, ("complete", {"10.0.0.1"})),
        ("a@web-1", [A], SILENCE, ("complete", {"10.0.0.1"})),
        ("a@fd00::9", SILENCE, [AAAA], ("complete", {"fd00::1"})),
        ("a@fd00::9", [A], SERVFAIL, ("partial", {"10.0.0.1"})),
        ("a@10.0.0.9", SERVFAIL, [AAAA], ("partial", {"fd00::1"})),
        ("a@10.0.0.9", NXDOMAIN, [AAAA], ("complete", {"fd00::1"})),
        ("a@10.0.0.9", [], SERVFAIL, ("partial", set())),
        ("a@10.0.0.9", ["app.test 60 IN A 0.0.0.0"], SERVFAIL, ("partial", set())),
    ],
)
async def test_only_the_used_family_counts(autojump_clock, make, local, four, six, expected):
    async with open_scripted_dns(by_type(A=four, AAAA=six)) as port:
        answer = await ask(make("app.test", resolver=resolver_for(port)), local)
    assert kind_and_hosts(answer) == expected
    assert trio.current_time() < 5, "the lookup ends before its timeout"


@pytest.mark.parametrize("six", [SERVFAIL, SILENCE])
@pytest.mark.parametrize(("earlier", "kind"), [(NXDOMAIN, "complete"), ([], "partial")])
async def test_failed_family_in_search_list(autojump_clock, earlier, kind, six):
    """An earlier name that exists may be the intended one, with only IPv6 addresses."""

    def script(query, tcp):
        four = [A] if query.question[0].name.to_text() == "app.test." else earlier
        return by_type(A=four, AAAA=six)(query, tcp)

    answer = await answer_of(script, "app", search=["first", "test"])
    assert kind_and_hosts(answer) == (kind, {"10.0.0.1"})


@pytest.mark.parametrize(
    ("name", "ndots", "answers", "expected", "error"),
    [
        ("app", 1, {"second": "10.0.0.1"}, ("complete", {"10.0.0.1"}), None),
        ("app.test.", 1, {"first": "10.0.0.1"}, ("failed", set()), "app.test.: no such name"),
        ("app.test", 9, {}, ("failed", set()), "app.test: no such name"),
        # With enough dots, the literal name is tried first.
        ("a.test", 1, {"test": "10.0.0.1", "first": "10.0.0.2"}, ("complete", {"10.0.0.1"}), None),
        ("a.test", 5, {"test": "10.0.0.1", "first": "10.0.0.2"}, ("complete", {"10.0.0.2"}), None),
        # An empty response does not end the search.
        *(
            (name, ndots, {"first": "", "second": "10.0.0.1"}, ("complete", {"10.0.0.1"}), None)
            for name in ("app", "app.test")
            for ndots in (1, 5)
        ),
        # Records found after an error give a partial answer.
        *(
            (
                *("app", 1, {"first": failure, "second": "10.0.0.1"}),
                *(("partial", {"10.0.0.1"}), "app.first. A: "),
            )
            for failure in (SILENCE, SERVFAIL, REFUSED)
        ),
        # After an error, finding nothing is not conclusive.
        ("app", 1, {"first": "", "second": SILENCE}, ("partial", set()), "app"),
        ("app", 1, {"first": "", "second": SERVFAIL}, ("partial", set()), "app"),
        ("app", 1, {"first": SILENCE}, ("failed", set()), "app"),
        ("app", 1, {"first": SERVFAIL}, ("failed", set()), "app"),
        # A name that has no records anywhere gives a complete answer.
        ("app", 1, {"first": ""}, ("complete", set()), None),
        ("app.test", 1, {"test": ""}, ("complete", set()), None),
        ("app.test", 5, {"test": "", "first": ""}, ("complete", set()), None),
        # A wildcard must not make a missing name exist. Otherwise nodes would be pruned while their
        # records are temporarily missing.
        *(
            (
                *("app.test", ndots, {"first": "", "second": ""}),
                *(("failed", set()), "app.test: no such name"),
            )
            for ndots in (1, 5)
        ),
    ],
)
async def test_search_list(autojump_clock, name, ndots, answers, expected, error):
    """``answers`` maps the last label of a queried name to the server's response.

    That is an address, "" (no records), an error, or silence. Other names do not exist.
    """

    def script(query, tcp):
        asked = query.question[0].name.to_text(omit_final_dot=True)
        found = answers.get(asked.rpartition(".")[2], NXDOMAIN)
        if isinstance(found, str):
            found = [f"{asked} 60 IN A {found}"] if found else []
        return by_type(A=found, AAAA=found)(query, tcp)

    answer = await answer_of(script, name, search=["first", "second"], ndots=ndots, timeout=2)
    assert kind_and_hosts(answer) == expected
    assert (reason(answer) or "").startswith(error or "")
    assert (error is None) == (reason(answer) is None)


async def test_records_of_two_names_never_mix(autojump_clock):
    """The server replies NXDOMAIN for one family of the first existing name in the search list."""

    def script(query, _tcp):
        name = query.question[0].name.to_text()
        if name == "app.first." and query.question[0].rdtype == dns.rdatatype.A:
            return [reply(query, "app.first 60 IN A 10.0.0.1")]
        if name == "app.second.":
            return [reply(query, "app.second 60 IN A 10.0.0.2", "app.second 60 IN AAAA fd00::2")]
        return [reply(query, rcode=NXDOMAIN)]

    answer = await answer_of(script, "app", search=["first", "second"])
    assert kind_and_hosts(answer) == ("complete", {"10.0.0.1"})


def _forged(query, _tcp):
    """Send responses that do not match the query, followed by the real response."""
    forged = "app.test 60 IN A 10.6.6.6"
    wrong_id = reply(query, forged)
    wrong_id.id ^= 1
    other = dns.message.make_query("other.test", query.question[0].rdtype, id=query.id)
    genuine = reply(query, A)
    return [
        wrong_id,
        reply(other, forged),
        query,
        b"",
        b"\xff" * 99,
        genuine.to_wire()[:-3],
        genuine,
    ]


def _loop(query, _tcp):
    return [reply(query, "app.test 60 IN CNAME b.test", "b.test 60 IN CNAME app.test")]


def _unresolved_alias(query, _tcp):
    if query.question[0].name.to_text() == "app.test.":
        return [reply(query, "app.test 60 IN CNAME b.test")]
    return [reply(query, "b.test 60 IN A 10.0.0.1")]


def _endless(query, _tcp):
    name = query.question[0].name.to_text(omit_final_dot=True)
    return [reply(query, f"{name} 60 IN CNAME x{name}")]


def _alias_without_records(query, _tcp):
    assert query.question[0].name.to_text() == "app.test."
    return [reply(query, "app.test 60 IN CNAME b.test", authority=[SOA])]


def _alias_per_instance(query, _tcp):
    """Return one alias per instance, as Consul does."""
    hosts = {f"{number}.test": f"10.0.0.{number}" for number in (1, 2, 3)}
    records = [f"app.test 60 IN CNAME {host}" for host in hosts]
    return [reply(query, *records, *(f"{host} 60 IN A {hosts[host]}" for host in hosts))]


def _no_such_name_with_servers(query, _tcp):
    """Respond with type 4 of RFC 2308, 2.1. Only its code distinguishes it from a referral."""
    return [reply(query, rcode=NXDOMAIN, authority=["test 60 IN NS ns.test"])]


@pytest.mark.parametrize(
    ("script", "expected", "error"),
    [
        (_forged, ("complete", {"10.0.0.1"}), None),
        (_loop, ("failed", set()), ""),
        (_unresolved_alias, ("complete", {"10.0.0.1"}), None),
        (_endless, ("failed", set()), "aliases in a row"),
        (_alias_without_records, ("complete", set()), None),
        (_alias_per_instance, ("complete", {"10.0.0.1", "10.0.0.2", "10.0.0.3"}), None),
        (refer, ("failed", set()), "returned a referral"),
        (_no_such_name_with_servers, ("failed", set()), "no such name"),
    ],
)
async def test_unusual_responses(autojump_clock, script, expected, error):
    answer = await answer_of(script)
    assert kind_and_hosts(answer) == expected
    assert reason(answer) is None if error is None else error in reason(answer)


@pytest.mark.parametrize("length", [7, 8])
async def test_error_states_the_longest_chain_of_aliases(autojump_clock, length):
    def script(query, tcp):
        last = "x" * length + "app.test"
        if query.question[0].name.to_text(omit_final_dot=True) == last:
            return [reply(query, f"{last} 60 IN A 10.0.0.1")]
        return _endless(query, tcp)

    answer = await answer_of(script)
    if length == 7:
        assert kind_and_hosts(answer) == ("complete", {"10.0.0.1"})
    else:
        assert "more than 7 aliases in a row" in reason(answer)


async def test_truncated_response_retries_over_tcp(autojump_clock):
    def script(query, tcp):
        whole = reply(query, *[f"app.test 60 IN A 10.0.0.{index}" for index in range(1, 101)])
        if not tcp:
            whole.flags |= dns.flags.TC
            whole.answer.clear()
        return [whole]

    answer = await answer_of(script)
    assert (answer.kind, len(answer.nodes)) == ("complete", 100)
    assert (await answer_of(script, listening=False, timeout=1)).kind == "failed"

    async with open_scripted_dns(script, listening=False) as port:
        with trio.socket.socket() as firewall:  # It accepts connections but never responds.
            await firewall.bind((HOST, port))
            firewall.listen()
            answer = await ask(by_dns("app.test", resolver=resolver_for(port), timeout=1))
    assert f"allow TCP port {port} in the firewall" in reason(answer)


async def test_search_continues_after_no_such_name_with_servers(autojump_clock):
    def script(query, tcp):
        if query.question[0].name.to_text() == "app.first.":
            return _no_such_name_with_servers(query, tcp)
        return by_type(A=[A], AAAA=[])(query, tcp)

    answer = await answer_of(script, "app", search=["first", "test"])
    assert kind_and_hosts(answer) == ("complete", {"10.0.0.1"})


async def test_tcp_query_needs_no_default_thread():
    """This needs the real clock, because a query uses no thread with a mock clock."""

    def script(query, tcp):
        response = reply(query, A)
        if not tcp:
            response.flags |= dns.flags.TC
        return [response]

    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    async with limiter:
        answer = await answer_of(script, records=["A"], timeout=WAIT_TIMEOUT)
    assert kind_and_hosts(answer) == ("complete", {"10.0.0.1"})


async def test_wall_clock_jump_is_harmless(autojump_clock, monkeypatch):
    jump = 0.0
    real = time.time

    def script(query, _tcp):
        nonlocal jump
        jump = 86_400
        return [reply(query, A)]

    monkeypatch.setattr(time, "time", lambda: real() + jump)
    assert kind_and_hosts(await answer_of(script)) == ("complete", {"10.0.0.1"})


TARGETS = {
    "pod-0.Web.test.": "pod-0.web.test",
    "POD-0.web.test.": "pod-0.web.test",  # Some servers change the case of names.
    "my_host.": "my_host", "1-2-3-4.web.test.": "1-2-3-4.web.test", "3com.test.": "3com.test",
    "10.0.0.7.": "10.0.0.7",  # This is not a host name, but its meaning is clear.
    ".": None,  # This means "no host" and is not an error.
    "0.0.0.0.": None, "255.255.255.255.": None, "224.0.0.1.": None,
    "0.": None,  # System resolvers also parse these four as addresses.
    "0x0.": None, "127.1.": None, "010.0.0.1.": None, r"\228bc.test.": None, "*.test.": None,
    r"a\@b.test.": None, r"a\032b.test.": None, r"a\000b.test.": None, r"a\.b.test.": None,
}  # fmt: skip


def targets(*names):
    records = [f"app.test 60 IN SRV 0 0 4000 {name}" for name in names]
    return lambda query, _tcp: [reply(query, *records)]


@pytest.mark.parametrize("target", TARGETS)
async def test_srv_target_forms(autojump_clock, target, caplog):
    async with open_scripted_dns(targets(target, "b.test.")) as port:
        strategy = dns_srv("app.test", resolver=resolver_for(port))
        for _ in range(2):
            answer = await ask(strategy)
            assert kind_and_hosts(answer) == ("complete", {TARGETS[target] or "b.test", "b.test"})
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) == (TARGETS[target] is None and target != ".")  # It is logged once.
    assert all(
        line.startswith("dns_srv('app.test'): skipped 1 of the results as unusable: '")
        and "\0" not in line
        for line in lines
    )


async def test_unusable_addresses_are_logged_once(autojump_clock, caplog):
    nodes = {"127.0.0.1", "10.255.255.255", "169.254.0.1", "240.0.0.1", "::1", "fe80::1"}
    unusable = ["0.0.0.0", "224.0.0.251", "239.1.2.3", "255.255.255.255"]  # noqa: S104 - not bound
    unusable += ["::", "::ffff:224.0.0.1", "ff02::fb"]
    four = [f"app.test 60 IN A {address}" for address in (*nodes, *unusable) if ":" not in address]
    six = [f"app.test 60 IN AAAA {address}" for address in (*nodes, *unusable) if ":" in address]
    async with open_scripted_dns(by_type(A=four, AAAA=six)) as port:
        strategy = by_dns("app.test", resolver=resolver_for(port), records=["A", "AAAA"])
        for _ in range(2):
            assert kind_and_hosts(await ask(strategy)) == ("complete", nodes)
    message = (
        "dns('app.test'): skipped 7 of the results as unusable: " + ", ".join(unusable[:5]) + "..."
    )
    assert caplog.messages == [message]


async def test_host_limit_gives_partial_answer(autojump_clock, monkeypatch):
    monkeypatch.setattr("barnacle_trio.strategies._dns.lookup.MAX_HOSTS", 2)
    answer = await answer_of(targets("c.test.", "a.test.", "b.test."), make=dns_srv)
    assert kind_and_hosts(answer) == ("partial", {"a.test", "b.test"})
    assert reason(answer) == "more than 2 hosts; the rest are ignored"


async def test_overlong_node_name_is_reported(autojump_clock):
    script = targets(".".join(["x" * 60] * 4) + ".", "b.test.")
    answer = await answer_of(script, make=dns_srv, basename="a_name_of_its_own")
    assert kind_and_hosts(answer) == ("complete", {"b.test"})
    assert len(answer.rejected) == 1


@pytest.fixture
def incompatible_dnspython(monkeypatch):
    """Fake the error of a dnspython that requires a newer Trio."""

    def get_backend(_name):
        raise ImportError("trio not found or too old")

    monkeypatch.setattr(lookup, "get_backend", get_backend)


@pytest.mark.usefixtures("incompatible_dnspython")
@pytest.mark.parametrize("make", [by_dns, dns_srv])
async def test_fake_incompatible_dnspython_is_named_once(autojump_clock, make):
    script = by_type(A=[A], AAAA=[AAAA])
    answer = await answer_of(script, "app", "other", make=make, search=["test", "example"])

    assert answer.kind == "failed"
    assert str(answer.error) == (
        f"dnspython {dns.version.version} does not work with Trio {trio.__version__}: "
        "run `pip install --upgrade trio`, or install an older dnspython"
    )
