"""Find the Elixir releases, and run the `iex` sessions of the docs on nodes that have only Erlang.

The sessions use a small subset of Elixir, which is translated to Erlang. The modules that they call
are replaced by Erlang fakes with the same names and behaviour.
"""

import json
import os
import re
import shutil
from pathlib import Path

import trio

from tests.support.beam_modules import load_module
from tests.support.erlang import NO_NAME_SERVER, NO_SPINNING
from tests.support.programs import INSTALL_OTP, require_program, skip_unless_ci

RETRY_TIMEOUT = 20

EXTRA_PATH = "EXTRA_ELIXIR_PATH"
"""An environment variable like PATH that locates a recent Elixir. ``.ci/conda`` sets it."""


def elixir_environment(*, extra):
    """Return the environment for the Elixir on PATH, or the one in `EXTRA_PATH`, or skip the test.

    The folder comes first on PATH, so that Elixir finds the ``erl`` that it was installed with.
    """
    if extra:
        program = shutil.which("elixir", path=os.environ.get(EXTRA_PATH, ""))
        if program is None:
            skip_unless_ci(f"it needs Elixir 1.19 from conda-forge: {INSTALL_OTP}")
    else:
        program = require_program("elixir")

    path = os.pathsep.join([str(Path(program).parent), os.environ["PATH"]])
    return {**os.environ, **NO_SPINNING, **NO_NAME_SERVER, "PATH": path, "LC_ALL": "C.UTF-8"}


COUNTER = """\
defmodule Counter do
  use GenServer

  def start_link(n), do: GenServer.start_link(__MODULE__, n, name: __MODULE__)

  def init(n), do: {:ok, n}

  def handle_call(:value, _from, n), do: {:reply, n, n}
  def handle_call({:add, k}, _from, n), do: {:reply, n + k, n + k}

  def handle_cast(:reset, _n), do: {:noreply, 0}
end
"""
_COUNTER = """
-module('Elixir.Counter').
-behaviour(gen_server).
-export([init/1, handle_call/3, handle_cast/2]).
init(N) -> {ok, N}.
handle_call(value, _From, N) -> {reply, N, N};
handle_call({add, K}, _From, N) -> {reply, N + K, N + K}.
handle_cast(reset, _N) -> {noreply, 0}.
"""

# Like Phoenix.Tracker, this fake links to the processes that it tracks.
_PRESENCE = """
-module('Elixir.MyAppWeb.Presence').
-export([start/0, track/4, list/1, init/1, handle_call/3, handle_info/2]).

start() -> element(1, gen_server:start({local, presence}, 'Elixir.MyAppWeb.Presence', [], [])).

track(Pid, Topic, Key, Meta) when is_pid(Pid), is_binary(Topic), is_map(Meta) ->
    gen_server:call(presence, {Pid, Topic, Key, Meta}).

list(Topic) ->
    [{Key, Meta} || {_, T, Key, Meta} <- gen_server:call(presence, list), T =:= Topic].

init(_) -> process_flag(trap_exit, true), {ok, []}.

handle_call(list, _, Tracked) -> {reply, Tracked, Tracked};
handle_call({Pid, _, _, _} = New, _, Tracked) ->
    link(Pid),
    {reply, {ok, <<"a reference">>}, [New | Tracked]}.

handle_info({'EXIT', Pid, _}, Tracked) ->
    {noreply, [Entry || Entry <- Tracked, element(1, Entry) =/= Pid]}.
"""

# A fake of the membership in Partisan 5. As in the real library, the manager is busy for a second
# while it joins a node, dead members stay until they are told to leave, and a restarted node is
# found again only if it uses the same port. The fake also always has a bug that Partisan sometimes
# has: a node that already has peers connects to a node that it joins, but does not list it.
_PARTISAN = """
-module(partisan).
-compile({no_auto_import, [nodes/0]}).
-export([node_spec/0, nodes/0]).

node_spec() ->
    {ok, Port} = application:get_env(partisan, port),
    #{name => node(), listen_addrs => [#{ip => {127,0,0,1}, port => Port}], channels => #{}}.

nodes() ->
    [Name || #{name := Name} = Spec <- partisan_peer_service:specs(), Name =/= node(),
     rpc:call(Name, partisan, node_spec, [], 1000) =:= Spec].
"""
# A node's state is two sets of {NodeSpec, Reference} entries: one entry for each time that a node
# joined, and the entries that have left.
_PEER_SERVICE = """
-module(partisan_peer_service).
-export([start/1, join/1, leave/1, members/0, specs/0, init/1, handle_call/3, handle_info/2]).

start(Port) ->
    application:set_env(partisan, port, Port),
    element(1, gen_server:start({local, partisan_manager}, partisan_peer_service, [], [])).

join(#{name := Name}) when Name =:= node() -> {error, self_join};
join(#{name := _, listen_addrs := [#{ip := {_, _, _, _}, port := _}]} = Spec) -> ask({join, Spec}).
leave(#{name := Name}) -> ask({leave, Name}).
members() -> {ok, [Name || #{name := Name} <- specs()]}.
specs() -> ask(specs).
ask(Request) -> gen_server:call(partisan_manager, Request, infinity).

init(_) -> self() ! gossip, {ok, new()}.
new() -> erase(has_joined), {[{partisan:node_spec(), make_ref()}], []}.
present({Joined, Left}) -> lists:usort([Spec || {Spec, _} = Entry <- Joined -- Left]).

gossip(Specs, Known) ->
    [{partisan_manager, Name} ! {state, Spec, Known} || #{name := Name} = Spec <- Specs,
     Name =/= node()].

handle_call(specs, _, Known) -> {reply, present(Known), Known};
handle_call({join, Spec}, _, Known) ->
    timer:sleep(1000),
    [gossip([Spec], Known) || length(present(Known)) =:= 1, put(has_joined, yes) =:= undefined],
    {reply, ok, Known};
handle_call({leave, Name}, _, {Joined, Left} = Known) ->
    Now = {Joined, Left ++ [Entry || {#{name := N}, _} = Entry <- Joined, N =:= Name]},
    gossip(present(Known), Now),
    {reply, ok, Now}.

handle_info(gossip, Known) ->
    erlang:send_after(100, self(), gossip),
    gossip(present(Known), Known),
    {noreply, Known};
handle_info({state, Spec, {TheirJoined, TheirLeft}}, {Joined, Left} = Known) ->
    Both = {lists:usort(Joined ++ TheirJoined), lists:usort(Left ++ TheirLeft)},
    Me = partisan:node_spec(),
    case lists:member(Me, present(Both)) of
        _ when Spec =/= Me -> {noreply, Known};
        true -> {noreply, Both};
        false -> {noreply, new()}
    end.
"""


async def start_counter(beam):
    """Start the Erlang version of `COUNTER`, with the value 0."""
    module = await load_module(beam, _COUNTER)
    started = f"element(1, gen_server:start({{local, {module}}}, {module}, 0, []))"
    assert await beam.eval(started) == "ok"


async def start_presence(beam):
    module = await load_module(beam, _PRESENCE)
    assert await beam.eval(f"{module}:start()") == "ok"


async def presence_list(beam, topic):
    """Return the Presence list of a topic, as printed by Erlang."""
    return await beam.eval(f"'Elixir.MyAppWeb.Presence':list(<<\"{topic}\">>)")


async def start_partisan(beam, port=10200):
    """Start the fake Partisan. The port is never opened: it identifies this run of the node."""
    await load_module(beam, _PARTISAN)
    module = await load_module(beam, _PEER_SERVICE)
    assert await beam.eval(f"{module}:start({port})") == "ok"


async def partisan_members(beam):
    """Return the names of the Partisan members that a node knows."""
    names = await beam.eval("[atom_to_list(M) || M <- element(2, partisan_peer_service:members())]")
    return set(json.loads(names))


_TOKENS = {
    r'~c("[^"\\]*")': r"\1",
    r'("[^"\\]*")': r"<<\1/utf8>>",
    r":([a-z]\w*)\.(?=\w+\()": r"\1:",
    r':"([^"\\]+)"': r"'\1'",
    r":([a-z]\w*)": r"'\1'",
    r"([a-z]\w*):(?= )": r"'\1' =>",
    r"GenServer\.(call|cast)\b": r"gen_server:\1",
    r"Node\.connect\b": "net_kernel:connect_node",
    r"([A-Z][\w.]*)": r"'Elixir.\1'",
    r"%\{": "#{",
    r"(\s+|<<|>>|=>|-?\d+(?:\.\d+)?|[a-z]\w*|[(){}\[\],])": r"\1",
}
"""Patterns of Elixir tokens and their Erlang replacements. The first match wins."""


def to_erlang(code):
    """Translate an Elixir expression to Erlang."""
    translated = ""
    while code:
        for pattern, replacement in _TOKENS.items():
            if token := re.match(pattern, code):
                translated += token.expand(replacement)
                code = code[token.end() :]
                break
        else:
            raise AssertionError(f"cannot translate this Elixir code: {code!r}")

    return translated


async def check_iex_session(beam, text, *, retry_first=False):
    """Evaluate each ``iex>`` line of `text` on a node, and check that it gives the result shown.

    With ``retry_first``, the first expression is retried until it gives that result.
    """
    deadline = trio.current_time() + (RETRY_TIMEOUT if retry_first else 0)
    for source, shown_result in re.findall(r"^ *iex> (.*)\n *(.*)$", text, re.MULTILINE):
        expression = f"({to_erlang(source)})"
        expected = await beam.eval(to_erlang(shown_result))

        actual = await beam.eval(expression)
        while actual != expected and trio.current_time() < deadline:
            await trio.sleep(0.02)
            actual = await beam.eval(expression)

        assert actual == expected, source
        deadline = 0
