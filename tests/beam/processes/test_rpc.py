"""Function calls between a Python node and a BEAM node, in both directions."""

import logging

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import PeerUnreachable, ProcessDown, ProcessExit, RemoteError, open_node
from barnacle_trio._beam.processes import exposed as exposed_module
from barnacle_trio.etf import Atom, EncodeError, Pid
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.process import until

# Lists the BEAM processes that run calls from the Python node.
CALLS = "[P || P <- processes(), {_, {erpc, execute_call, 4}} <- [process_info(P, initial_call)]]"
FOREVER = ("timer", "sleep", Atom("infinity"))


class Stage:
    """A node that exposes functions, a BEAM node, and a record of the incoming calls."""

    def __init__(self, node, beam):
        self.node = node
        self.beam = beam
        self.casts = []
        self.begun = trio.Event()
        self.cancelled = trio.Event()
        names = ("echo", "say", "error", "sleep", "until_asleep", "crash", "strange")
        self.functions = {("py", name): getattr(self, name) for name in names}
        self.functions["math", "add"] = self.add

    async def add(self, a, b=0, *, c=0):
        return a + b + c

    async def echo(self, *terms):
        return terms

    async def say(self, what):
        self.casts.append(what)

    async def error(self, kind, reason):
        if kind == b"process_exit":
            raise ProcessExit(reason)
        raise RemoteError(kind.decode(), reason, [])

    async def crash(self):
        raise KeyError("broken")

    async def strange(self):
        return object()

    async def until_asleep(self):
        await self.begun.wait()
        return Atom("asleep")

    async def sleep(self, seconds):
        self.begun.set()
        try:
            await trio.sleep(seconds)
        except trio.Cancelled:
            self.cancelled.set()
            raise
        return "slept"

    async def check(self, rows):
        """Evaluate code on the BEAM node. An expected result that ends in "..." is a prefix."""
        down = "Down = fun(R) -> receive {'DOWN', R, _, _, W} -> W end end"
        end = "Exit = fun(P) -> receive {'EXIT', P, W} -> W end end"
        for code, expected in rows.items():
            result = await self.beam.eval(f"N = '{self.node.name}', {down}, {end}, {code}")
            prefix_matches = expected.endswith("...") and result.startswith(expected[:-3])
            assert prefix_matches or result == expected, code

    async def call(self, *function):
        """Call a function on the BEAM node."""
        return await self.node.rpc(self.beam.name, *function)

    async def fails(self, kind, *function):
        """Call a function that must fail, and return the error."""
        with pytest.raises(kind) as caught:
            await self.call(*function)
        return caught.value

    async def wait_for_remote_calls(self, count):
        """Wait until exactly ``count`` calls are running on the BEAM node."""

        async def has_count():
            return await self.beam.eval(f"length({CALLS})") == str(count)

        await until(has_count)

    async def wait_until_idle(self):
        """Wait until no incoming call is running on the Python node."""
        await until(lambda: not len(self.node._runtime.exposed))


@pytest.fixture
async def stage(node, beam):
    stage = Stage(node, beam)
    with node.expose(stage.functions):
        yield stage
    assert len(node._runtime.calls) == 0, "every call must be cleaned up"


async def test_call_dials_and_returns_value(stage):
    assert await stage.call("erlang", "node") is Atom(stage.beam.name)
    assert stage.node.nodes.value == {stage.beam.name}
    assert await stage.call(Atom("lists"), Atom("seq"), 1, 5) == [1, 2, 3, 4, 5]
    assert isinstance(await stage.call("erlang", "self"), Pid)
    for term in (bytes(range(256)) * 8192, None):
        assert await stage.call("erlang", "hd", [term]) == term
    await stage.fails(EncodeError, "erlang", "hd", [object()])
    assert await stage.call("erlang", "hd", [1]) == 1
    with pytest.raises(PeerUnreachable):
        await stage.node.rpc(unique("nobody"), "erlang", "node")


FAILS = [
    (("erlang", "error", Atom("why")), "error", Atom("why")),
    (("erlang", "error", (1, b"x")), "error", (1, b"x")),
    (("erlang", "throw", [1, 2]), "throw", [1, 2]),
    (("erlang", "exit", Atom("normal")), "exit", Atom("normal")),
    (("erlang", "atom_to_list", 1), "error", Atom("badarg")),
    (("lists", "nothing", 1), "error", Atom("undef")),
    (("Elixir.Nothing", "at_all"), "error", Atom("undef")),
    (("erlang", "div", 1, 0), "error", Atom("badarith")),
    (("gen_server", "call", Atom("nobody"), 1), "exit", None),
]


async def test_remote_exceptions_are_raised(stage):
    for call, kind, reason in FAILS:
        error = await stage.fails(RemoteError, *call)
        assert error.kind == kind, call
        assert reason is None or error.reason == reason, call
    error = await stage.fails(RemoteError, "lists", "nothing", 1)
    assert error.stack[0][:2] == (Atom("lists"), Atom("nothing"))


async def test_error_names_the_function_but_not_its_arguments(stage):
    for call, text in [
        (("String", "upcase", "secret"), "undef: String:upcase/1"),
        (("lists", "sort", 1, 2, 3), "undef: lists:sort/3"),
        (("lists", "sort"), "undef: lists:sort/0"),
        (("lists", "last", "secret"), "function_clause: lists:last/1"),
    ]:
        error = await stage.fails(RemoteError, *call)
        assert str(error) == f"error: {text} (at {error.node})"
        assert error.message == ""


OK = Atom("ok")
EOF = Atom("eof")
ERROR = Atom("error")
STANDARD_IO = Atom("standard_io")
UNICODE = Atom("unicode")
PRINTED = [
    (("io", "format", b"~s is ~p~n", [b"six", 6]), OK, "'six is 6'"),
    (("io", "put_chars", "gr\u00fc\u00df".encode()), OK, r"'gr\xfc\xdf'"),
    (("file", "write", STANDARD_IO, b"\xfc"), OK, r"'\xfc'"),
    (("io", "get_line", b"name? "), EOF, ""),
    (("io", "get_chars", b"", 3), EOF, ""),
    (("io", "read", b""), EOF, ""),
    (("io", "setopts", [Atom("binary")]), OK, ""),
    (("io", "getopts"), [(Atom("binary"), True), (Atom("encoding"), UNICODE)], ""),
    (("io", "columns"), (ERROR, Atom("enotsup")), ""),
    (("io", "get_password", STANDARD_IO), EOF, ""),
    (("io", "request", STANDARD_IO, Atom("dance")), (ERROR, Atom("request")), ""),
]
SEVERAL = [(Atom("put_chars"), UNICODE, b"one "), (Atom("format"), b"~w", [2]), Atom("nl")]
PRINTED.append((("io", "requests", SEVERAL), OK, "'one 2'"))


def remote_output(caplog):
    """Return the records of remote output. A busy machine adds warnings from other loggers."""
    return [record for record in caplog.records if record.name == "barnacle_trio.io"]


async def test_remote_io_does_not_hang(stage, caplog):
    caplog.set_level(logging.INFO, "barnacle_trio.io")
    await stage.node.connect(stage.beam.name)
    for call, value, printed in PRINTED:
        caplog.clear()
        assert await stage.call(*call) == value, call
        lines = [record.getMessage() for record in remote_output(caplog)]
        assert lines == ([f"[{stage.beam.name}] {printed}"] if printed else []), call


async def test_oversized_output_does_not_hang(stage, caplog):
    caplog.set_level(logging.INFO, "barnacle_trio.io")
    deep = "lists:foldl(fun(_, Inner) -> {Inner} end, x, lists:seq(1, 600))"
    code = list(f'io:format("~p~n", [{deep}]).'.encode())
    _, tokens, _ = await stage.call("erl_scan", "string", code)
    _, parsed = await stage.call("erl_parse", "parse_exprs", tokens)
    assert await stage.call("erl_eval", "exprs", parsed, []) == (Atom("value"), OK, [])
    assert "deeper than 512" in remote_output(caplog)[-1].getMessage()


async def test_remote_log_events_are_logged(stage, caplog):
    await stage.call("logger", "error", b"~s and ~p~n".decode(), ["one", 2])
    await stage.call("logger", "warning", "a text")
    await stage.call("logger", "error", {Atom("what"): 1})
    await until(lambda: len(remote_output(caplog)) >= 3)
    logged = [(record.levelname, record.getMessage()) for record in remote_output(caplog)]
    name = stage.beam.name
    assert logged[:2] == [("ERROR", f"[{name}] 'one and 2'"), ("WARNING", f"[{name}] 'a text'")]
    assert "what" in logged[2][1]
    assert not [line for line in stage.beam.log if "one and 2" in line]


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("call", "killed"),
        pytest.param("node", "noconnection", marks=pytest.mark.slow),
        ("connection", "noconnection"),
    ],
)
async def test_call_fails_when_process_or_node_ends(stage, how, reason):
    async def call():
        assert (await stage.fails(ProcessDown, *FOREVER)).reason is Atom(reason)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await stage.wait_for_remote_calls(1)
        if how == "call":
            await stage.beam.eval(f"[exit(P, kill) || P <- {CALLS}]")
        elif how == "node":
            await stage.beam.kill()
        else:
            await stage.node.disconnect(stage.beam.name)


@pytest.mark.parametrize("before_reply", [False, True])
async def test_cancelled_call_is_killed(stage, before_reply):
    await stage.node.connect(stage.beam.name)
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(stage.call, *FOREVER)
        if before_reply:
            await wait_all_tasks_blocked()  # The requests are sent, but have no reply yet.
        else:
            await stage.wait_for_remote_calls(10)
        nursery.cancel_scope.cancel()
    assert await stage.call("erlang", "hd", [1]) == 1
    await stage.wait_for_remote_calls(0)


# `N` is the Python node. `Down` and `Exit` wait for an exit reason.
VALUES = {
    "erpc:call(N, math, add, [1, 2])": "3",
    "erpc:call(N, math, add, [1])": "1",
    "erpc:call(N, math, add, [1, 2], 5000)": "3",
    "rpc:call(N, math, add, [1, 2])": "3",
    "rpc:call(N, math, add, [1, 2], 5000)": "3",
    "rpc:block_call(N, math, add, [1, 2])": "3",
    "rpc:block_call(N, math, add, [1, 2], 5000)": "3",
    'rpc:call(N, py, echo, [true, nil, undefined, <<1>>, #{a => [1.5]}, "text"])': (
        '{true,nil,undefined,<<1>>,#{a => [1.5]},"text"}'
    ),
    "rpc:multicall([N], math, add, [1, 2])": "{[3],[]}",
    "erpc:multicall([N], math, add, [1, 2])": "[{ok,3}]",
    "erpc:receive_response(erpc:send_request(N, math, add, [1, 2]))": "3",
    "rpc:yield(rpc:async_call(N, math, add, [1, 2]))": "3",
    "gen_server:call({rex, N}, {call, math, add, [1, 2], group_leader()})": "3",
    "{rex, N} ! {self(), {call, math, add, [1, 2], user}}, receive {rex, R} -> R end": "3",
    "{rex, N} ! {self(), {call, m, f, [], user}}, receive {rex, R} -> R end": "{badrpc,notsup}",
    "{rex, N} ! {self(), features_request}, receive {features_reply, _, F} -> F end": "[erpc]",
}
REFUSED = {
    'erpc:call(N, os, cmd, ["id"])': "{'CAUGHT',error,{erpc,notsup}}",
    "erpc:call(N, math, nothing, [])": "{'CAUGHT',error,{erpc,notsup}}",
    "erpc:call(N, math, '__init__', [])": "{'CAUGHT',error,{erpc,notsup}}",
    "erpc:call(N, fun() -> 1 end)": "{'CAUGHT',error,{erpc,notsup}}",
    "rpc:call(N, erlang, node, [])": "{badrpc,notsup}",
    "rpc:block_call(N, erlang, node, [])": "{badrpc,notsup}",
    "rpc:multicall([N], erlang, node, [])": "{[{badrpc,notsup}],[]}",
    "gen_server:call({rex, N}, dance)": "{badrpc,notsup}",
    "rpc:cast(N, erlang, node, [])": "true",
    "erpc:cast(N, erlang, node, [])": "ok",
    "R = spawn_request(N, erlang, node, []), receive {_, R, E, W} -> {E, W} end": "{error,notsup}",
    "spawn_monitor(N, erlang, node, [])": "{'CAUGHT',error,notsup}",
    "Down(monitor(process, spawn(N, fun() -> 1 end)))": "notsup",
    "process_flag(trap_exit, true), Exit(spawn_link(N, lists, sum, [[1]]))": "notsup",
    "gen_server:call({'Elixir.MySupervisor', N}, start_task)": "{'CAUGHT',exit,{noproc,...",
    "sys:get_state({'Elixir.MyServer', N})": "{'CAUGHT',exit,{noproc,...",
    "sys:get_state({a_mailbox, N}, 100)": "{'CAUGHT',exit,{timeout,...",
    "net_adm:ping(N)": "pong",
    "rpc:sbcast([N], nobody, hello) =:= {[], [N]}": "true",
    "erpc:multicall([N], erlang, node, [])": "[{error,{erpc,notsup}}]",
    "gen_server:multi_call([N], nothing, hello) =:= {[], [N]}": "true",
    "Down(monitor(process, {nothing, N}))": "noproc",
    "{any, N} ! hello": "hello",
    "global:sync()": "ok",
    "global:trans({x, self()}, fun() -> done end, [node(), N])": "done",
    "global:register_name(one, self())": "yes",
}
RAISED = {
    "erpc:call(N, math, add, [])": "{'CAUGHT',error,{exception,undef,[{math,add,[],[]},...",
    "erpc:call(N, math, add, [1, 2, 3])": "{'CAUGHT',error,{exception,undef,...",
    'erpc:call(N, py, error, [<<"error">>, x])': "{'CAUGHT',error,{exception,x,[]}}",
    'erpc:call(N, py, error, [<<"throw">>, x])': "{'CAUGHT',throw,x}",
    'erpc:call(N, py, error, [<<"exit">>, x])': "{'CAUGHT',exit,{exception,x}}",
    'erpc:call(N, py, error, [<<"process_exit">>, x])': "{'CAUGHT',exit,{exception,x}}",
    "erpc:call(N, py, crash, [])": (
        "{'CAUGHT',error,{exception,{python_error,<<\"KeyError\">>,<<\"'broken'\">>},"
        "[{python,crash,0,[{file,..."
    ),
    "erpc:call(N, py, strange, [])": "{'CAUGHT',error,{exception,{python_error,...",
    **{
        f"rpc:{call}(N, {function})": result
        for call in ("call", "block_call")
        for function, result in {
            'py, error, [<<"error">>, x]': "{badrpc,{'EXIT',{x,[]}}}",
            'py, error, [<<"throw">>, x]': "x",
            'py, error, [<<"exit">>, x]': "{badrpc,{'EXIT',x}}",
            "math, add, []": "{badrpc,{'EXIT',{undef,[{math,add,[],[]},...",
        }.items()
    },
}
SPAWNED = {
    "{P, R} = spawn_monitor(N, math, add, [1]), Down(R)": "normal",
    "{_, R} = spawn_monitor(N, math, add, []), Down(R)": "{undef,[{math,add,[],[]},...",
    '{_, R} = spawn_monitor(N, py, error, [<<"throw">>, x]), Down(R)': "{{nocatch,x},[]}",
    '{_, R} = spawn_monitor(N, py, error, [<<"exit">>, x]), Down(R)': "x",
    "process_flag(trap_exit, true), Exit(spawn_link(N, math, add, [1]))": "normal",
    'Exit(spawn_link(N, py, error, [<<"exit">>, x]))': "x",
    "{P, R} = spawn_opt(N, py, sleep, [100], [link, monitor, {priority, high}]),"
    " unlink(P), asleep = erpc:call(N, py, until_asleep, []), exit(P, kill), Down(R)": "killed",
    "P = spawn(N, py, sleep, [100]), exit(P, bye), Down(monitor(process, P))": "noproc",
}


async def test_incoming_calls_of_every_kind(stage):
    """Values and exceptions reach the caller, and functions that are not exposed are refused."""
    async with stage.node.open_mailbox("a_mailbox"):
        for rows in (VALUES, REFUSED, RAISED, SPAWNED):
            await stage.check(rows)
            assert stage.node.nodes.value == {stage.beam.name}
    await stage.cancelled.wait()
    await stage.wait_until_idle()


async def test_node_without_functions_refuses_calls(node, beam):
    """docs/internals/protocol.md documents these results."""
    async with node.open_mailbox("a_mailbox"):
        await Stage(node, beam).check(REFUSED)


async def test_casts_and_spawns_run(stage):
    # Connect first: requests that wait for a connection may be reordered.
    await stage.node.connect(stage.beam.name)
    await stage.check(
        {
            "rpc:cast(N, py, say, [one])": "true",
            "erpc:cast(N, py, say, [two])": "ok",
            "erpc:multicast([N], py, say, [three])": "ok",
            "gen_server:cast({rex, N}, {cast, py, say, [four], group_leader()})": "ok",
            "is_pid(spawn(N, py, say, [five]))": "true",
            "rpc:call(N, math, add, [1, 2])": "3",
        }
    )
    assert stage.casts == [Atom(name) for name in ("one", "two", "three", "four", "five")]


async def test_incoming_multicall(stage, erlang):
    async with open_node(unique("py"), cookie=COOKIE) as other, open_beam(erlang) as third:
        await other.connect(stage.beam.name)
        await third.eval(f"net_kernel:connect_node('{stage.beam.name}')")
        names = f"[N, '{other.name}', '{third.name}']"
        await stage.check(
            {
                f"erpc:multicall({names}, math, add, [1, 2])": (
                    "[{ok,3},{error,{erpc,notsup}},{error,{exception,undef,..."
                ),
                f"element(1, rpc:multicall({names}, math, add, [1, 2]))": (
                    "[3,{badrpc,notsup},{badrpc,{'EXIT',{undef,..."
                ),
            }
        )


async def test_outgoing_multicall(stage):
    here = stage.node.name
    beam = stage.beam.name
    nodes = [here, beam, "nobody@127.0.0.1"]
    values, errors = await stage.node.multicall("math", "pow", 2, 3, nodes=nodes)
    assert values == {beam: 8.0}
    assert errors.keys() == {here, "nobody@127.0.0.1"}
    assert (await stage.node.multicall("math", "pow", 2, 3))[0] == values
    with pytest.raises(EncodeError):
        await stage.node.multicall("math", "pow", object())


async def test_caller_timeout_leaves_call_running(stage):
    released = trio.Event()
    finished = []

    async def hold(number):
        await released.wait()
        finished.append(number)

    await stage.node.connect(stage.beam.name)
    with stage.node.expose({("py", "hold"): hold}):
        await stage.check(
            {
                "erpc:call(N, py, hold, [1], 100)": "{'CAUGHT',error,{erpc,timeout}}",
                "rpc:call(N, py, hold, [2], 100)": "{badrpc,timeout}",
                "erpc:call(N, math, add, [1])": "1",  # The node has now seen all earlier signals.
            }
        )
    released.set()
    await stage.wait_until_idle()
    assert sorted(finished) == [1, 2]
    await stage.check({"receive X -> X after 500 -> nothing end": "nothing"})


@pytest.mark.parametrize(
    "call",
    [
        "erpc:call",
        pytest.param("rpc:block_call", marks=pytest.mark.slow),
        pytest.param("rpc:cast", marks=pytest.mark.slow),
    ],
)
async def test_lost_caller_node_cancels_call(stage, call):
    """A cast continues, because no caller waits for it."""
    time = 0.2 if call == "rpc:cast" else 100
    await stage.beam.eval(f"spawn(fun() -> {call}('{stage.node.name}', py, sleep, [{time}]) end)")
    await stage.begun.wait()
    await stage.beam.kill()
    await stage.wait_until_idle()
    assert stage.cancelled.is_set() == (call != "rpc:cast")


async def test_linked_spawn_ends_with_its_parent(stage):
    code = f"P = spawn(fun() -> spawn_link('{stage.node.name}', py, sleep, [100]),"
    await stage.beam.eval(f"{code} receive stop -> exit(over) end end), register(owner, P)")
    await stage.begun.wait()
    await stage.beam.eval("owner ! stop")
    await stage.cancelled.wait()


async def test_concurrent_calls_and_their_limit(stage, monkeypatch):
    hundred = "[I || I <- lists:seq(1, 100)]"
    send = "erpc:send_request(N, math, add, [I, I])"
    await stage.check(
        {
            f"Rs = [{send} || I <- {hundred}],"
            f"[erpc:receive_response(R) || R <- Rs] =:= [2 * I || I <- {hundred}]": "true"
        }
    )
    monkeypatch.setattr(exposed_module, "MAX_CALLS", 3)
    await stage.check(
        {
            "Ps = [spawn(N, py, sleep, [100]) || _ <- [1, 2, 3]], put(ps, Ps), ok": "ok",
            "erpc:call(N, math, add, [1])": "{'CAUGHT',error,{erpc,system_limit}}",
            "rpc:block_call(N, math, add, [1])": "{badrpc,system_limit}",
            "[exit(P, kill) || P <- get(ps)], (fun F() -> try erpc:call(N, math, add, [1])"
            " catch error:{erpc, system_limit} -> timer:sleep(10), F() end end)()": "1",
        }
    )
