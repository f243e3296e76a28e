"""`barnacle doctor`: its checks, and runs against nodes and other servers."""

import socket
from errno import EACCES, EHOSTUNREACH, ENETUNREACH, EPERM
from functools import partial

import pytest
import trio

from barnacle_trio import CookieRejected, FixedPort, NodeName, PeerUnreachable, open_node
from barnacle_trio._beam.connections.challenges import digest
from barnacle_trio._beam.connections.handshake import Identity
from barnacle_trio._beam.protocol.frames import Flag
from barnacle_trio.cli._doctor import _classify_error
from barnacle_trio.cli._findings import (
    ConnectFailure,
    HandshakeAttempt,
    check_addresses,
    check_handshake,
    check_names,
    check_reachability,
    check_registration,
)
from barnacle_trio.epmd import open_registration, serve_epmd
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cli_lab import assert_fails, barnacle, environ, output, run_python, tls_flags
from tests.support.cluster_lab import sees
from tests.support.epmd_lab import says, stand_in
from tests.support.handshakes import FLAGS, OTP_29, challenge_message, framed, status
from tests.support.platforms import needs_loopback_addresses
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT
from tests.support.tls_lab import YESTERDAY, Lab

pytestmark = pytest.mark.real_time

PEER = NodeName("bob@127.0.0.1")


async def run_doctor(peer, *options):
    """Run the doctor, and return the last result of each step by name."""
    finished = await barnacle("doctor", peer, "--json", *map(str, options))
    results = finished.json_lines()
    last = results[-1]
    assert "failed" not in [result["state"] for result in results[:-1]]
    if last["state"] == "failed":
        assert_fails(finished, 1, f"{peer} cannot be reached: {last['step']}: ")
        assert last["advice"]
    else:
        assert (finished.code, finished.err) == (0, "")
    assert COOKIE not in finished.out + finished.err
    return {result["step"]: result for result in results}


async def expect_failure(peer, *options):
    """Run the doctor, expect a failure, and return its step, finding and advice."""
    last = [*(await run_doctor(peer, *options)).values()][-1]
    assert last["state"] == "failed"
    return last["step"], last["found"], last["advice"]


# -- checks without I/O ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("peer", "own", "state", "fragment"),
    [
        ("a@fd00::7", None, "ok", "fd00::7 is an IPv6 address"),
        ("a@web1", "shop.web@web2", "warning", "BEAM nodes refuse the name shop.web@web2"),
        ("a@web1", "b@web2", "ok", "web1 is a short name, web2 is a short name"),
        ("a@10.0.0.7", "b@web1.example.com", "ok", "a long name"),
        ("a@127.0.0.1", "b@127.0.0.1", "ok", "an IPv4 address"),
        ("a@web1", "b@10.0.0.7", "warning", "-sname"),
        ("a@10.0.0.7", "b@fd00::7", "warning", "inet6_tcp"),
        ("a@127.0.0.1", "b@10.0.0.7", "warning", "a different machine on every host"),
    ],
)
def test_check_names(peer, own, state, fragment):
    finding = check_names(NodeName(peer), own and NodeName(own))
    assert (finding.step, finding.state) == ("name", state)
    assert fragment in f"{finding.found} {finding.advice}"


def test_loopback_host_name_warns():
    assert check_addresses("web1", ["10.0.0.7", "fd00::7"]).state == "ok"
    assert check_addresses("web1", ["127.0.1.1"]).state == "warning"


@pytest.mark.parametrize("step", ["port mapper", "port"])
def test_refusal_outranks_timeout(step):
    check = partial(check_reachability, step)
    refused = ConnectFailure("refused", "connection refused")
    silent = ConnectFailure("silent", "no answer")
    both = check(4369, [], {"fd00::7": silent, "10.0.0.7": refused})
    assert both.advice == check(4369, [], {"10.0.0.7": refused}).advice
    assert "firewall" in check(4369, [], {"10.0.0.7": silent}).advice


@pytest.mark.parametrize("number", [EHOSTUNREACH, ENETUNREACH, EACCES, EPERM])
def test_unreachable_host_advice(number):
    failure = _classify_error(OSError(number, "turned away"))
    assert "no route" in check_reachability("port mapper", 4369, [], {"10.0.0.7": failure}).advice


def test_name_list_is_truncated():
    many = check_registration(PEER, {f"n{number:02}": 4000 for number in range(15)})
    assert many.found.endswith("and 5 more")
    assert check_registration(PEER, {}).found.endswith("registered: none")


def test_version_from_flags():
    for flags, release in (
        (FLAGS & ~Flag.MANDATORY_25_DIGEST | Flag.DIST_HDR_ATOM_CACHE, 23),
        (FLAGS & ~Flag.ALTACT_SIG, 25),
        (FLAGS | Flag.ALTACT_SIG, 28),
        (OTP_29, 29),
    ):
        results = check_handshake(PEER, HandshakeAttempt(peer=Identity(PEER, int(flags), 1)))
        assert {result.state for result in results} == {"ok"}
        assert [result.step for result in results] == ["handshake", "version", "cookie"]
        assert f"Erlang/OTP {release} or later" in results[1].found


@pytest.mark.parametrize(
    ("error", "found", "advice"),
    [
        (CookieRejected("wrong cookie"), "this command found no cookie", "pass a cookie"),
        (PeerUnreachable("timed out"), "timed out", "check the node's log"),
    ],
)
def test_missing_cookie_is_blamed_only_for_a_rejection(error, found, advice):
    peer = Identity(PEER, int(FLAGS), 1)
    attempt = HandshakeAttempt(peer=peer, error=error, no_cookie_advice="pass a cookie")
    last = check_handshake(PEER, attempt)[-1]
    assert (last.step, last.state, last.found) == ("cookie", "failed", found)
    assert last.advice.startswith(advice)


# -- fake servers ---------------------------------------------------------------------------------


def replying(*parts):
    """Return a handler that sends one part after each read."""

    async def answer(stream, request):
        for part in parts:
            if not request:
                return
            await stream.send_all(part)
            request = await stream.receive_some()
        async for _ in stream:
            pass

    return answer


async def test_closed_port():
    step, found, _advice = await expect_failure(PEER, "--fixed-port", free_port())
    assert (step, found) == ("port", "127.0.0.1: nothing is listening (connection refused)")


@needs_loopback_addresses
async def test_node_is_named_after_another_address(monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", str(free_port()))
    async with open_node("bob@127.0.0.2", cookie=COOKIE):
        step, _found, advice = await expect_failure("bob@127.0.0.3")
    assert step == "port mapper"
    assert "its name may have another address of that host" in advice
    assert "stop that host's nodes first, then restart it as `barnacle epmd --address IP`" in advice


async def test_port_mapper_checks(monkeypatch, nursery):
    # The port mapper of an earlier test may still be running on the usual port.
    monkeypatch.setenv("ERL_EPMD_PORT", str(free_port()))
    step, found, advice = await expect_failure(PEER)
    assert step == "port mapper"
    assert "connection refused" in found
    assert "start the node" in advice
    async with trio.open_nursery() as serving:
        await serving.start(serve_epmd)
        async with open_registration("bobby", 4000):
            step, _found, advice = await expect_failure(PEER)
        assert step == "registration"
        assert "bobby@127.0.0.1" in advice
        async with open_registration("bob", free_port()):  # its node is gone
            assert (await expect_failure(PEER))[0] == "port"
        serving.cancel_scope.cancel("replaced by a fake below")
    port = await stand_in(nursery, replying(b"HTTP/1.1 400 Bad Request\r\n\r\n"))
    monkeypatch.setenv("ERL_EPMD_PORT", str(port))
    assert (await expect_failure(PEER, "--timeout", 0.5))[0] == "port mapper"


OK = status(b"ok")


@pytest.mark.parametrize(
    ("answers", "step", "fragment"),
    [
        ([b"", b"<!DOCTYPE HTML>"], "handshake", "HTML>' -> another program uses the port"),
        ([status(b"nok")], "handshake", "rejected this node's name"),
        ([OK + framed(b"n\0\5" + bytes(8) + PEER.encode())], "handshake", "before OTP 23"),
        ([OK + challenge_message(name=b"eve@127.0.0.1")], "handshake", "eve@127.0.0.1 answered"),
        (
            [status(b"alive"), challenge_message(flags=int(Flag.HANDSHAKE_23 | Flag.FUN_TAGS))],
            "version",
            "too old: it lacks EXTENDED_REFERENCES",
        ),
        ([OK + challenge_message(), b"\0\3xyz"], "cookie", "expected an acknowledgement"),
    ],
)
async def test_handshake_failures(answers, step, fragment, nursery):
    port = await stand_in(nursery, replying(*answers))
    timeout = WAIT_TIMEOUT if answers[0] else 3  # Only a silent server must time out.
    at, found, advice = await expect_failure(PEER, "--fixed-port", port, "--timeout", timeout)
    assert at == step
    assert fragment in f"{found} -> {advice}"


async def test_close_after_handshake(nursery):
    async def answer(stream, request):
        if request:
            await stream.send_all(OK + challenge_message(7))
            reply = await stream.receive_some()
            challenge = int.from_bytes(reply[3:7])
            await stream.send_all(framed(b"a" + digest(COOKIE.encode(), challenge)))

    steps = await run_doctor(PEER, "--fixed-port", await stand_in(nursery, answer))
    assert steps["cookie"]["state"] == "ok"
    assert steps["answer"]["state"] == "failed"
    assert steps["answer"]["found"].startswith("the node accepted the connection, but did not")


async def test_partly_reachable_port_warns(nursery):
    port = await stand_in(nursery, says(), free_port())
    steps = await run_doctor("bob@localhost", "--fixed-port", port)
    families = {entry[0] for entry in socket.getaddrinfo("localhost", None)}
    assert steps["port"]["state"] == ("warning" if len(families) > 1 else "ok")


# -- nodes ----------------------------------------------------------------------------------------


async def test_healthy_node(node):
    text = await output("doctor", node.name)
    steps = "messages name host port registration port handshake version cookie answer"
    assert [line.split()[:2] for line in text.splitlines()] == [
        ["ok", step] for step in steps.split()
    ]
    with trio.fail_after(20):  # the doctor's connections are closed
        await node.hidden_nodes.wait_value(frozenset())
    assert node.nodes.value == frozenset()
    assert (await expect_failure(node.name, "--cookie", "another"))[0] == "cookie"
    assert (await expect_failure(node.name, "--name", node.name))[
        1
    ] == "both nodes have the same name"


@pytest.mark.parametrize("command", ["ping", "doctor"])
@pytest.mark.parametrize(
    ("variable", "options", "remedy"),
    [
        (None, [], "set BARNACLE_COOKIE"),
        ("", [], "set BARNACLE_COOKIE"),
        (COOKIE, ["--cookie", ""], "--cookie is empty"),
    ],
    ids=["none", "empty variable", "empty option"],
)
async def test_missing_cookie(node, tmp_path, command, variable, options, remedy):
    env = environ(tmp_path, BARNACLE_COOKIE=variable)
    result = await barnacle(command, node.name, *options, env=env)
    assert_fails(result, 1, "this command found no cookie")
    assert remedy in result.out + result.err


@pytest.mark.parametrize("command", ["ping", "doctor"])
async def test_wrong_cookie_is_not_called_missing(node, command):
    result = await barnacle(command, node.name, "--cookie", "another")
    assert_fails(result, 1, "the cookies differ")


@pytest.mark.parametrize("command", ["ping", "doctor"])
async def test_missing_cookie_does_not_hide_a_closed_port(tmp_path, command):
    env = environ(tmp_path, BARNACLE_COOKIE=None)
    result = await barnacle(command, PEER, "--fixed-port", str(free_port()), env=env)
    assert_fails(result, 1, "refused")


async def test_wrong_base_name_on_a_fixed_port():
    port = free_port()
    async with open_node(PEER, cookie=COOKIE, epmd=FixedPort(port)):
        step, _found, advice = await expect_failure("bop@127.0.0.1", "--fixed-port", port)

    assert step == "handshake"
    assert advice.startswith(f"if {PEER} is the node that you mean, use that name")


async def test_beam_node(erlang, beam):
    steps = await run_doctor(beam.name)
    assert {result["state"] for result in steps.values()} == {"ok"}
    release = {"26": "25", "27": "25"}.get(erlang.version, erlang.version)  # same flags as OTP 25
    assert f"Erlang/OTP {release} or later" in steps["version"]["found"]
    await sees(beam)

    step, found, _advice = await expect_failure(beam.name, "--cookie", "another_cookie")
    assert step == "cookie"
    assert "most likely because the cookies differ" in found
    step, found, advice = await expect_failure(f"x{beam.name}")
    assert step == "registration"
    assert "is not registered" in found
    assert f"did you mean {beam.name}?" in advice

    beam.freeze()
    step, found, advice = await expect_failure(beam.name, "--timeout", 3)
    beam.thaw()
    assert (step, found) == ("handshake", "no answer within 3 s")
    assert "frozen" in advice

    assert await beam.eval("net_kernel:allow(['friend@127.0.0.1'])") == "ok"
    step, found, advice = await expect_failure(beam.name)
    assert step == "handshake"
    assert "does not allow this node to connect" in found
    assert "net_kernel:allow/1" in advice


async def test_short_and_long_names(erlang, node):
    def problems(steps):
        # On many hosts, localhost is also ::1, where the BEAM node does not listen.
        return [
            step
            for step, result in steps.items()
            if result["state"] != "ok" and "not on all addresses: ::1:" not in result["found"]
        ]

    name = unique("short", "localhost")
    async with open_beam(erlang, name, short=True) as beam:
        assert problems(await run_doctor(name)) == []
        step, found, advice = await expect_failure(name.replace("localhost", "127.0.0.1"))
        assert step == "handshake"
        assert f"but {name} answered" in found
        assert advice.endswith(f"use {name}")
        assert problems(await run_doctor(name, "--name", "me@127.0.0.1")) == ["name"]
        await sees(beam)


# -- TLS ------------------------------------------------------------------------------------------


async def test_tls_certificates(tmp_path):
    lab = Lab(tmp_path)
    good = lab.options()
    elsewhere = lab.options("10.0.0.7", file="elsewhere")
    expired = lab.special(addresses=["127.0.0.1"], not_after=YESTERDAY)
    async with open_node(unique("py"), cookie=COOKIE, tls=good) as node:
        steps = await run_doctor(node.name, *tls_flags(good))
        assert {result["state"] for result in steps.values()} == {"ok"}
        assert [*steps][-5:] == ["tls", "handshake", "version", "cookie", "answer"]
        assert steps["tls"]["found"] == "both sides use TLSv1.3"
        step, found, advice = await expect_failure(node.name, *tls_flags(expired))
        assert step == "tls"
        assert "refused this node's TLS: certificate expired" in found
        assert "openssl x509" in advice
        steps = await run_doctor(node.name, *tls_flags(elsewhere))
        assert steps["own name"]["found"].startswith("connecting as 10.0.0.7, because")
        # The node rejects the name in the handshake, without giving a reason.
        options = "--name", "me@127.0.0.1", *tls_flags(elsewhere)
        step, found, advice = await expect_failure(node.name, *options)
        assert step == "handshake"
        assert "does not allow this node to connect" in found
        assert "the certificate does not match the host in this node's name (--name)" in advice
        step, found, advice = await expect_failure(node.name)
        assert (step, found) == ("handshake", "the server uses TLS")
        assert "inet_tls" in advice
    async with open_node(unique("py"), cookie=COOKIE, tls=elsewhere) as node:
        step, found, _ = await expect_failure(node.name, *tls_flags(good))
        assert step == "tls"
        assert "its certificate is for '10.0.0.7', not for '127.0.0.1'" in found


async def test_tls_against_plain_nodes(tmp_path, node, beam):
    given = tls_flags(Lab(tmp_path).options())
    step, _, advice = await expect_failure(node.name, *given)
    assert step == "tls"
    assert "without TLS" in advice
    step, found, advice = await expect_failure(beam.name, *given, "--timeout", 3)
    assert (step, found) == ("tls", "no answer to the TLS handshake within 3 s")
    assert "wrong MTU" in advice  # certificates are large


async def test_frozen_port_mapper(monkeypatch):
    # As for a stopped process, the kernel accepts connections that nothing reads.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setenv("ERL_EPMD_PORT", str(listener.getsockname()[1]))
        step, found, advice = await expect_failure(PEER, "--timeout", 1)

    assert (step, found) == ("port mapper", "127.0.0.1: connected, but no answer within 1 s")
    assert "frozen" in advice
    assert "`barnacle epmd`" in advice


async def test_node_behind_port_forward():
    port = free_port()
    async with open_node(
        "bob@172.17.0.2", cookie=COOKIE, listen=("127.0.0.1", port), epmd=FixedPort(port)
    ):
        step, _found, advice = await expect_failure(PEER, "--fixed-port", port)

    assert step == "handshake"
    assert f'start it as {PEER}, with listen=("0.0.0.0", {port}), or "::" for IPv6' in advice
    assert f'--listen 0.0.0.0:{port}, or "[::]:{port}"' in advice
    assert "172.17.0.2" not in advice


DOCTOR_WITH_FAKE_RESOLVER = """
import socket, time
from barnacle_trio.__main__ import main

def getaddrinfo(host, *_args):
    if isinstance(host, bytes):  # not the check whether the host is an address
        {behaviour}
    raise socket.gaierror(socket.EAI_NONAME, "no such host")

socket.getaddrinfo = getaddrinfo
main()
"""


@pytest.mark.parametrize(
    ("behaviour", "timeout", "advice"),
    [
        ("time.sleep(60)", 0.1, "check this machine's name servers"),
        ("raise socket.gaierror(socket.EAI_AGAIN, 'later')", 60, "check this machine's name"),
        ("pass", 60, "add the host to DNS"),
    ],
    ids=["silent", "resolver gives up", "unknown host"],
)
async def test_advice_fits_failure_of_fake_resolver(behaviour, timeout, advice):
    code = DOCTOR_WITH_FAKE_RESOLVER.format(behaviour=behaviour)
    arguments = ("doctor", "a@db.test", "--json", "--timeout", str(timeout))
    async with run_python("-c", code, *arguments, env=environ()) as program:
        finished = await program.end(None)

    assert_fails(finished, 1, "cannot resolve 'db.test'")
    assert finished.json_lines()[-1]["advice"].startswith(advice)
