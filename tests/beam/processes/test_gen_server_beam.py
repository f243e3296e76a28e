"""Calls between Python gen_servers and BEAM nodes, in both directions."""

from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, ProcessExit
from tests.support.beam_modules import load_module
from tests.support.gen_server_players import down, serving
from tests.support.process import until

LARGE = 1_000_000
ECHO, SLEEP, CRASH, STOP, SEEN, WHO, LEN = map(
    Atom, ("echo", "sleep", "crash", "stop", "seen", "who", "len")
)

SERVER = r"""
-module(a_server).
-behaviour(gen_server).
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

init(Seen) -> {ok, Seen}.

handle_call({echo, Term}, _, Seen) -> {reply, Term, Seen};
handle_call({len, Binary}, _, Seen) -> {reply, byte_size(Binary), Seen};
handle_call({sleep, Time}, From, Seen) ->
    spawn(fun() -> timer:sleep(Time), gen_server:reply(From, Time) end),
    {noreply, Seen};
handle_call(who, _, Seen) -> {reply, self(), Seen};
handle_call(seen, _, Seen) -> {reply, lists:reverse(Seen), Seen};
handle_call({stop, Reason}, _, Seen) -> {stop, Reason, Seen};
handle_call(crash, _, _) -> error(on_purpose).

handle_cast(Message, Seen) -> {noreply, [{cast, Message} | Seen]}.
handle_info(Message, Seen) -> {noreply, [{info, Message} | Seen]}.
"""

STATEM = r"""
-module(a_statem).
-behaviour(gen_statem).
-export([callback_mode/0, init/1, handle_event/4]).

callback_mode() -> handle_event_function.
init([]) -> {ok, off, none}.
handle_event({call, _}, crash, _, _) -> exit(on_purpose);
handle_event({call, From}, Next, State, _) -> {next_state, Next, none, [{reply, From, State}]};
handle_event(cast, Next, _, _) -> {next_state, Next, none}.
"""


class Server:
    """A handler that performs the action in each request."""

    def __init__(self):
        self.seen = []
        self.callers = []
        self.released = trio.Event()

    async def call(self, request, sender):
        self.callers.append(sender)
        match request:
            case (Atom("echo"), term):
                return term
            case (Atom("sleep"), time):
                await trio.sleep(time / 1000)
                return time
            case Atom("hold"):
                await self.released.wait()
            case Atom("crash"):
                raise KeyError("on purpose")
            case Atom("odd"):
                return object()
            case Atom("odd_exit"):
                raise ProcessExit(object())
        return list(self.seen)

    async def cast(self, message):
        self.seen.append((Atom("cast"), message))

    async def info(self, message):
        self.seen.append((Atom("info"), message))


class Stage:
    """A Python node with the process ``server``, and a BEAM node that can start ``theirs``."""

    def __init__(self, node, beam, handler, pid):
        self.node = node
        self.beam = beam
        self.handler = handler
        self.pid = pid
        self.theirs = ("theirs", beam.name)

    async def ask(self, code):
        """Run code on the BEAM node, in which ``S`` is the Python server."""
        return await self.beam.eval(f"S = {{server, '{self.node.name}'}}, {code}")

    async def start(self, source=SERVER, behaviour="gen_server"):
        """Start a server on the BEAM node."""
        module = await load_module(self.beam, source)
        start = f"{behaviour}:start({{local, theirs}}, {module}, [], [])"
        assert await self.beam.eval(f"element(1, {start})") == "ok"

    async def call(self, request):
        return await self.node.call(self.theirs, request)


@pytest.fixture
async def stage(node, beam):
    handler = Server()
    async with serving(node, handler, max_concurrent=200) as pid:
        yield Stage(node, beam, handler, pid)


# The Python server restarts after a crash, a kill or a stop. This code retries until then.
AGAIN = """(fun F() ->
  try gen_server:call(S, {echo, again})
  catch exit:{noproc, _} -> timer:sleep(20), F()
  end
end)()""".replace("\n", " ")
CRASHED = '{python_error,<<"KeyError">>,<<"\'on purpose\'">>}'


async def test_all_otp_call_functions(stage):
    """Each of these functions uses a different kind of tag."""
    name = stage.node.name
    call = "{echo, hi}"
    ways = {
        "gen_server:call(S, {echo, #{a => [1, <<2>>]}})": "#{a => [1,<<2>>]}",
        "gen_server:cast(S, one), S ! two, gen_server:call(S, seen)": "[{cast,one},{info,two}]",
        "gen_server:call(S, {echo, self()}) =:= self()": "true",
        f"gen_server:call(S, {call}, infinity)": "hi",
        f"gen_server:receive_response(gen_server:send_request(S, {call}), 5000)": "{reply,hi}",
        "gen_server:receive_response(gen_server:send_request("
        f"S, {call}, label, gen_server:reqids_new()), 5000, true)": "{{reply,hi},label,",
        f"gen_server:multi_call(['{name}'], server, {call})": f"{{[{{'{name}',hi}}],[]}}",
        f"gen_server:multi_call(['{name}', node()], server, {call}, 5000)": (
            f"{{[{{'{name}',hi}}],['{stage.beam.name}']}}"
        ),
        f"gen_statem:call(S, {call})": "hi",
        f"gen_statem:call(S, {call}, {{clean_timeout, 5000}})": "hi",
        f"gen_statem:call(S, {call}, {{dirty_timeout, 5000}})": "hi",
        f"gen:call(S, '$gen_call', {call})": "{ok,hi}",
        f"gen_server:cast({{absent, '{name}'}}, hi)": "ok",
        f"gen_server:call({{absent, '{name}'}}, hi)": "{'CAUGHT',exit,{noproc,{gen_server,call,",
        "Me = self(), Ns = lists:seq(1, 200),"
        " [spawn(fun() -> T = (I * 37) rem 100, Me ! {I, gen_server:call(S, {sleep, T}) =:= T}"
        " end) || I <- Ns], [I || I <- Ns, receive {I, Right} -> not Right end]": "[]",
        f"B = binary:copy(<<7>>, {LARGE}), gen_server:call(S, {{echo, B}}, 20000) =:= B": "true",
        "process_info(self(), messages)": "{messages,[]}",
    }
    for code, answer in ways.items():
        got = await stage.ask(code)
        assert got.startswith(answer), (code, got)
    assert stage.handler.callers[0].node.name == stage.beam.name


async def test_beam_caller_gets_crash_reason(stage):
    name = stage.node.name
    no_encoding = "{'CAUGHT',exit,{{python_error,<<\"barnacle_trio.etf.EncodeError\">>,"
    for code, answer in {
        "gen_server:call(S, crash)": f"{{'CAUGHT',exit,{{{CRASHED},{{gen_server,call,",
        f"gen_server:multi_call(['{name}'], server, crash)": f"{{[],['{name}']}}",
        "gen_server:call(S, odd)": no_encoding,
        "gen_server:call(S, odd_exit)": no_encoding,
        "gen_server:stop(S)": "ok",
        "gen_server:stop(S, {shutdown, why}, 5000)": "ok",
    }.items():
        got = await stage.ask(code)
        assert got.startswith(answer), (code, got)
        assert await stage.ask(AGAIN) == "again"
    assert stage.node.nodes.value == {stage.beam.name}


async def test_links_monitors_and_exits(stage):
    await stage.node.send(("nobody", stage.beam.name), 1)  # it connects
    await stage.beam.eval("register(shell, self())")
    await stage.node.send(("shell", stage.beam.name), stage.pid)
    assert (
        await stage.ask(
            "Me = self(), P = receive Pid -> Pid end, put(p, P), R1 = monitor(process, S),"
            " L = spawn(fun() -> link(P), Me ! linked, receive after infinity -> ok end end),"
            " R2 = monitor(process, L), receive linked -> catch gen_server:call(S, crash) end,"
            " [receive {'DOWN', R, process, Item, Why} -> {Item, Why} end || R <- [R1, R2]]"
            f" =:= [{{S, {CRASHED}}}, {{L, {CRASHED}}}]"
        )
        == "true"
    )
    assert await stage.ask(AGAIN) == "again"
    await stage.node.send(
        ("shell", stage.beam.name), stage.node._runtime.processes.whereis("server").pid
    )
    assert (
        await stage.ask(
            "P = receive Pid -> Pid end, R = monitor(process, P), exit(P, normal),"
            " again = gen_server:call(P, {echo, again}), exit(P, kill),"
            " receive {'DOWN', R, _, _, Why} -> Why end"
        )
        == "killed"
    )
    assert await stage.ask(AGAIN) == "again"


async def test_caller_times_out_or_dies(stage):
    # A BEAM node sends no demonitor if the call times out before it has connected.
    assert await stage.ask("net_kernel:connect_node(element(2, S))") == "true"
    caught = await stage.ask("gen_server:call(S, hold, 50)")
    assert caught.startswith("{'CAUGHT',exit,{timeout,"), caught
    await stage.ask("spawn(fun() -> gen_server:call(S, hold) end), ok")
    await stage.ask("put(p, spawn(fun() -> gen_server:call(S, hold) end)), ok")
    await until(lambda: len(stage.handler.callers) == 3)
    assert await stage.ask("exit(get(p), kill)") == "true"
    stage.handler.released.set()
    assert (
        await stage.ask("gen_server:call(S, {sleep, 700})") == "700"
    )  # This outlasts the other calls.
    assert await stage.ask("process_info(self(), messages)") == "{messages,[]}"
    await until(lambda: not stage.node._runtime.processes.table.by_pid[stage.pid].watchers)


async def test_rejected_call_fails_immediately(stage):
    deep = "lists:foldl(fun(_, Inner) -> [Inner] end, [], lists:seq(1, 1000))"
    large = "binary:copy(<<1>>, 200000)"
    full = f"{{full, '{stage.node.name}'}}"
    async with stage.node.open_mailbox("full", max_length=0):
        for call in (
            f"gen_server:call({full}, 1, infinity)",
            f"sys:get_state({full}, infinity)",
            f"gen_server:call(S, {deep}, infinity)",
            f"gen_server:call(S, {{{deep}, {large}}}, infinity)",
            f"gen_server:call(S, {{{large}, {deep}}}, infinity)",
        ):
            assert (await stage.ask(call)).startswith("{'CAUGHT',exit,{system_limit,"), call
    assert await stage.ask("gen_server:call(S, {echo, 1})") == "1"


async def test_sys_module_inspects_process(stage):
    assert await stage.ask("gen_server:call(S, {echo, 1})") == "1"
    state = await stage.ask("sys:get_state(S)")
    assert {'handler => <<"Server">>', "handled => 1"} <= set(state.strip("#{}").split(","))
    status = await stage.ask("{status, P, What, [_, State | _]} = sys:get_status(S), {What, State}")
    assert status == "{{module,barnacle_trio},running}"
    assert await stage.ask("sys:suspend(S)") == "{error,{unknown_system_msg,suspend}}"


async def test_call_beam_gen_server(stage):
    await stage.start()
    node = stage.node
    term = {"text": [1, 2.5, None, (Atom("x"),)]}
    assert await stage.call((ECHO, term)) == {b"text": [1, 2.5, None, (Atom("x"),)]}
    pid = await stage.call(WHO)
    await node.cast(stage.theirs, "by name")
    await node.cast(pid, "by pid")
    await node.send(pid, "plain")
    assert await node.call(pid, SEEN) == [
        (Atom("cast"), b"by name"),
        (Atom("cast"), b"by pid"),
        (Atom("info"), b"plain"),
    ]
    large = bytes(LARGE)
    assert await stage.call((LEN, large)) == LARGE
    assert await stage.call((ECHO, large)) == large

    async def sleep(time):
        assert await stage.call((SLEEP, time)) == time

    async with trio.open_nursery() as nursery:
        for number in range(200):
            nursery.start_soon(sleep, number * 37 % 100)


async def test_call_beam_gen_statem(stage):
    await stage.start(STATEM, "gen_statem")
    on, off = map(Atom, ("on", "off"))
    assert [await stage.call(following) for following in (on, on, off)] == [off, on, on]
    await stage.node.cast(stage.theirs, on)
    assert await stage.call(off) is on
    assert await down(stage.node, stage.theirs, CRASH) is Atom("on_purpose")


async def test_beam_server_exits_during_call(stage):
    ask = partial(down, stage.node, stage.theirs)
    assert await ask(WHO) is Atom("noproc")
    await stage.start()
    reason, stack = await ask(CRASH)
    assert reason is Atom("on_purpose")
    assert stack[0][:2] == (Atom("a_server"), Atom("handle_call"))
    for reason in ((Atom("shutdown"), 1), Atom("normal")):
        await stage.start()
        assert await ask((STOP, reason)) == reason

    async def sleep(reason):
        assert await ask((SLEEP, 60_000)) is Atom(reason)

    await stage.start()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sleep, "killed")
        await wait_all_tasks_blocked()
        assert await stage.call((SLEEP, 50)) == 50
        assert await stage.ask("exit(whereis(theirs), kill)") == "true"
    await stage.start()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sleep, "noconnection")
        await wait_all_tasks_blocked()
        assert await stage.call((SLEEP, 50)) == 50
        await stage.beam.kill()
