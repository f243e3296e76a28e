"""`Client.rpc` and `Client.call`, with real BEAM nodes."""

import math
import socket
from functools import partial

import pytest
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    CookieRejected,
    GlobalName,
    PeerUnreachable,
    ProcessDown,
    RemoteError,
    blocking,
    epmd,
)
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.process import until
from tests.support.programs import skip_unless_ci
from tests.support.tls_lab import Lab

pytestmark = pytest.mark.real_time

ECHO_SERVER = """
Echo = spawn(fun Loop() ->
  receive
    {'$gen_call', _, ignore} -> ok;
    {'$gen_call', From, Request} -> gen_server:reply(From, {echo, Request})
  end,
  Loop()
end),
register(echo, Echo),
global:register_name(echo, Echo)
"""


async def in_thread(function, *args, **kwargs):
    return await trio.to_thread.run_sync(partial(function, *args, **kwargs))


async def test_rpc(beam, client):
    assert await in_thread(client.rpc, beam.name, "lists", "seq", 1, 3) == [1, 2, 3]
    assert "ANONYMOUS" in await beam.eval("nodes(hidden)")
    assert "ANONYMOUS" not in await beam.eval("nodes()")

    with pytest.raises(RemoteError) as caught:
        await in_thread(client.rpc, beam.name, "erlang", "error", Atom("boom"))
    assert caught.value.reason == Atom("boom")


async def test_rpc_timeout_kills_remote_process(beam, client):
    sleepers = """length([P || P <- processes(),
        process_info(P, current_function) == {current_function, {timer, sleep, 1}}])"""
    await in_thread(client.rpc, beam.name, "erlang", "node")

    with pytest.raises(TimeoutError, match=r"timer:sleep at .* did not answer within 0\.2 s"):
        await in_thread(client.rpc, beam.name, "timer", "sleep", Atom("infinity"), timeout=0.2)

    async def is_killed():
        return await beam.eval(sleepers) == "0"

    await until(is_killed)


async def test_call(beam, client):
    assert await beam.eval(ECHO_SERVER) == "yes"

    # The global name comes first, while the client has no connection yet.
    assert await in_thread(client.call, GlobalName(Atom("echo")), 1) == (Atom("echo"), 1)
    assert await in_thread(client.call, ("echo", beam.name), 2) == (Atom("echo"), 2)

    with pytest.raises(TimeoutError, match="did not answer"):
        await in_thread(client.call, ("echo", beam.name), Atom("ignore"), timeout=0.1)
    with pytest.raises(ProcessDown, match="noproc"):
        await in_thread(client.call, ("missing", beam.name), 3)


async def test_advice_for_timeout_of_none_works(beam, client):
    assert await beam.eval(ECHO_SERVER) == "yes"
    rpc = partial(client.rpc, beam.name, "erlang", "list_to_tuple", [Atom("echo"), 1])
    call = partial(client.call, ("echo", beam.name), 1)

    for method in rpc, call:
        with pytest.raises(ConfigurationError, match=r"pass math\.inf"):
            await in_thread(method, timeout=None)
        assert await in_thread(method, timeout=math.inf) == (Atom("echo"), 1)


async def test_rpc_raises_connection_errors(beam):
    with blocking.Client(epmd([beam.name]), cookie="another_cookie") as client:
        with pytest.raises(CookieRejected):
            await in_thread(client.rpc, beam.name, "erlang", "node")
        with pytest.raises(PeerUnreachable):
            await in_thread(client.rpc, unique("missing"), "erlang", "node")


async def test_short_names(erlang, mapper, client, monkeypatch):
    # The real host name may not resolve to loopback, where the port mapper listens.
    monkeypatch.setattr(socket, "gethostname", lambda: "localhost")
    name = unique("short", "localhost")
    async with open_beam(erlang, name, short=True) as beam:
        await beam.eval(ECHO_SERVER)
        assert await in_thread(client.call, GlobalName(Atom("echo")), 1) == (Atom("echo"), 1)
        assert await in_thread(client.rpc, name, "erlang", "node") == Atom(name)


@pytest.fixture
def _require_tls(erlang):
    if not erlang.has("ssl"):
        skip_unless_ci(f"OTP {erlang.version} lacks the ssl application")


@pytest.mark.slow
@pytest.mark.usefixtures("_require_tls")
async def test_tls_and_cookie_from_erl_flags(erlang, mapper, tmp_path, monkeypatch):
    lab = Lab(tmp_path)
    flags = lab.flags(lab.for_erlang())
    async with open_beam(erlang, flags=flags) as beam:
        optfile = tmp_path.joinpath(flags[3]).as_posix()
        monkeypatch.setenv(
            "ERL_FLAGS", f'-proto_dist inet_tls -ssl_dist_optfile "{optfile}" -setcookie {COOKIE}'
        )
        with blocking.Client(epmd([beam.name])) as client:
            assert await in_thread(client.rpc, beam.name, "erlang", "node") == Atom(beam.name)
