"""Tests of `open_pubsub`, with a stand-in for the Phoenix adapter and among Python nodes."""

from contextlib import suppress

import pydantic
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import (
    Atom,
    ChannelEvent,
    ConfigurationError,
    MissedMessages,
    Topic,
    epmd,
    open_barnacle,
    open_node,
    open_pubsub,
)
from barnacle_trio.etf import EncodeError
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.beam_modules import load_module
from tests.support.memory_pairs import B
from tests.support.process import WAIT_TIMEOUT, until

NAME = "My.PubSub"
GROUP = "Elixir.My.PubSub.Adapter"

# Speaks the wire protocol of the `Phoenix.PubSub` adapter.
ADAPTER = """
-module(pubsub_adapter).
-export([start/2, stop/0, broadcast/4, broadcast/5, seen/0]).

start(Name, Pool) ->
    Me = self(),
    Scope = spawn(fun() ->
        {ok, _} = pg:start_link('Elixir.Phoenix.PubSub'),
        register(pubsub_seen, spawn_link(fun() -> collect([]) end)),
        [adapter(Group) || Group <- groups(Name, Pool)],
        Me ! started,
        receive stop -> exit(shutdown) end
    end),
    register(pubsub_supervisor, Scope),
    receive started -> ok end.

stop() ->
    Ref = monitor(process, pubsub_supervisor),
    pubsub_supervisor ! stop,
    receive {'DOWN', Ref, _, _, _} -> ok end.

groups(Name, Pool) ->
    First = Name ++ ".Adapter",
    More = [First ++ "_" ++ integer_to_list(N) || N <- lists:seq(2, Pool)],
    [list_to_atom(Each) || Each <- [First | More]].

adapter(Group) ->
    Me = self(),
    spawn_link(fun() ->
        register(Group, self()),
        ok = pg:join('Elixir.Phoenix.PubSub', Group, self()),
        Me ! {ready, Group},
        serve()
    end),
    receive {ready, Group} -> ok end.

serve() ->
    receive
        {forward_to_local, Topic, Message, 'Elixir.Phoenix.PubSub'} when is_binary(Topic) ->
            pubsub_seen ! {seen, {Topic, Message}};
        {forward_to_local, Topic, #{payload := Payload}, 'Elixir.Phoenix.Channel.Server'}
                when is_binary(Topic), is_map(Payload) ->
            pubsub_seen ! {seen, {Topic, event, Payload}};
        {forward_to_local, _, _, Dispatcher} ->
            exit({undef, Dispatcher});
        Other ->  % Phoenix ignores it, but no test expects it.
            pubsub_seen ! {seen, Other}
    end,
    serve().

collect(Seen) ->
    receive
        {seen, Message} -> collect([Message | Seen]);
        {get, From} -> From ! {seen, lists:reverse(Seen)}, collect([])
    end.

seen() ->
    pubsub_seen ! {get, self()},
    receive {seen, Seen} -> Seen end.

broadcast(Name, Pool, Topic, Message) ->
    broadcast(Name, Pool, Topic, Message, 'Elixir.Phoenix.PubSub').

broadcast(Name, Pool, Topic, Message, Dispatcher) ->
    Group = lists:nth(1 + erlang:phash2(self(), Pool), groups(Name, Pool)),
    [Pid ! {forward_to_local, Topic, Message, Dispatcher}
     || Pid <- pg:get_members('Elixir.Phoenix.PubSub', Group), node(Pid) =/= node()],
    ok.
"""


async def start_adapter(beam, pool):
    module = await load_module(beam, ADAPTER)
    assert await beam.eval(f'{module}:start("Elixir.{NAME}", {pool})') == "ok"


class Phoenix:
    """A BEAM node with an adapter, and a Python node with a pubsub. They are not connected."""

    def __init__(self, node, beam, pubsub, pool):
        self.node = node
        self.pubsub = pubsub
        self.pool = pool
        self.name = beam.name
        self.eval = beam.eval
        self._beam = beam

    async def restart(self):
        await self.eval("pubsub_adapter:stop()")
        await start_adapter(self._beam, self.pool)

    async def expect_message(self, expected):
        """Wait until the BEAM node has received a message, and compare it with ``expected``."""

        async def has_message():
            nonlocal received
            received = await self.eval("pubsub_adapter:seen()")
            return received != "[]"

        received = ""
        await until(has_message)
        assert received == f"[{expected}]"

    async def wait_for_join(self, group=GROUP):
        """Wait until the BEAM node knows the Python node's adapter."""

        async def has_joined():
            code = f"[node(P) || P <- pg:get_members('Elixir.Phoenix.PubSub', '{group}')]"
            return self.node.name in await self.eval(code)

        await until(has_joined)

    async def wait_for_adapter(self):
        """Wait until the Python node knows the BEAM node's adapter, as well as its own."""
        with trio.fail_after(WAIT_TIMEOUT):
            await self.node.wait_for_members("Elixir.Phoenix.PubSub", Atom(GROUP), 2)

    async def broadcast(self, topic, message):
        """Broadcast from the BEAM node."""
        call = f'pubsub_adapter:broadcast("Elixir.{NAME}", {self.pool}, <<"{topic}">>, {message})'
        assert await self.eval(call) == "ok"


@pytest.fixture
async def phoenix(erlang, request):
    """Takes two parameters: whether the Python node is hidden, and the pool size."""
    hidden, pool = getattr(request, "param", (False, 1))
    async with (
        open_node(unique("py"), cookie=COOKIE, hidden=hidden) as node,
        open_beam(erlang, unique("phoenix")) as beam,
        open_pubsub(node, NAME) as pubsub,
    ):
        await start_adapter(beam, pool)
        yield Phoenix(node, beam, pubsub, pool)


def with_phoenix(*options):
    return pytest.mark.parametrize("phoenix", options, indirect=True, ids=str)


async def receive_many(messages, count=1):
    return [await messages.receive() for _ in range(count)]


@with_phoenix((False, 1), (True, 1))
async def test_messages_both_ways(phoenix):
    node = phoenix.node
    pubsub = phoenix.pubsub
    async with (
        open_barnacle(epmd([phoenix.name]), node) as barnacle,
        pubsub.subscribe("room:1") as messages,
    ):
        await barnacle.wait_for_nodes(1)
        await pubsub.broadcast("room:1", (Atom("hello"), 1))
        await phoenix.expect_message('{<<"room:1">>,{hello,1}}')
        assert await receive_many(messages) == [(Atom("hello"), 1)]  # The sender gets it too.
        await phoenix.wait_for_join()
        await phoenix.broadcast("room:2", "not_ours")
        await phoenix.broadcast("room:1", "{hi, 2}")
        assert await receive_many(messages) == [(Atom("hi"), 2)]
        await pubsub.direct_broadcast(phoenix.name, "room:1", b"for you")
        await phoenix.expect_message('{<<"room:1">>,<<"for you">>}')
        # After a restart of the adapter the next message arrives.
        await phoenix.restart()
        await phoenix.wait_for_join()
        await phoenix.broadcast("room:1", 2)
        assert await receive_many(messages) == [2]
        # The two nodes learn each other's members independently.
        await phoenix.wait_for_adapter()
        await pubsub.broadcast("room:1", 3)
        await phoenix.expect_message('{<<"room:1">>,3}')


@with_phoenix((False, 18))
async def test_larger_pool_is_joined(phoenix):
    async with phoenix.pubsub.subscribe("t") as messages:
        await phoenix.node.connect(phoenix.name)
        await phoenix.wait_for_join(f"{GROUP}_18")
        # The pid of each sender selects one of the groups.
        send = f'pubsub_adapter:broadcast("Elixir.{NAME}", 18, <<"t">>, N)'
        await phoenix.eval(f"[spawn(fun() -> {send} end) || N <- lists:seq(1, 60)]")
        assert set(await receive_many(messages, 60)) == set(range(1, 61))


@with_phoenix((False, 16))
async def test_initial_pool_is_joined_atomically(phoenix):
    await phoenix.node.connect(phoenix.name)
    # As soon as a message can be sent to one group of the pool, it can be sent to all others.
    ours = f"fun(G) -> [P || P <- pg:get_members(S, G), node(P) =:= '{phoenix.node.name}'] end"
    code = f"""
        S = 'Elixir.Phoenix.PubSub', Ours = {ours},
        Wait = fun W() -> case Ours('{GROUP}') of [] -> erlang:yield(), W(); _ -> ok end end,
        Wait(),
        [N || N <- lists:seq(2, 16),
         Ours(list_to_atom("{GROUP}_" ++ integer_to_list(N))) =:= []]
    """
    assert await phoenix.eval(code) == "[]"


async def test_channel_events_both_ways(phoenix):
    async with phoenix.pubsub.subscribe("room:1") as messages:
        await phoenix.node.connect(phoenix.name)
        await phoenix.pubsub.broadcast_event("room:1", "said", {"text": "hi"})
        await phoenix.expect_message('{<<"room:1">>,event,#{<<"text">> => <<"hi">>}}')
        assert await receive_many(messages) == [ChannelEvent("room:1", "said", {b"text": b"hi"})]
        await phoenix.wait_for_join()
        struct = (
            "#{'__struct__' => 'Elixir.Phoenix.Socket.Broadcast', topic => <<\"room:1\">>,"
            ' event => <<"left">>, payload => #{<<"who">> => 7}}'
        )
        await phoenix.broadcast("room:1", f"{struct}, 'Elixir.Phoenix.Channel.Server'")
        assert await receive_many(messages) == [ChannelEvent("room:1", "left", {b"who": 7})]


class Progress(pydantic.BaseModel):
    file: str
    offset: int = 0


async def test_typed_topic_both_ways(phoenix):
    topic = Topic("t", Progress)
    await phoenix.node.connect(phoenix.name)
    await phoenix.wait_for_adapter()
    await phoenix.pubsub.broadcast(topic, Progress(file="a"))

    async with phoenix.pubsub.subscribe(topic) as messages:
        await phoenix.wait_for_join()
        # The BEAM reorders the keys of the map that it sends back.
        echo = f"""
            Wait = fun W() -> case pubsub_adapter:seen() of [] -> W(); [{{_, M}}] -> M end end,
            Map = Wait(),
            pubsub_adapter:broadcast("Elixir.{NAME}", 1, <<"t">>, Map),
            maps:remove('__python__', Map) =:= #{{file => <<"a">>, offset => 0}}
        """
        assert await phoenix.eval(echo) == "true"
        assert (await messages.receive()).model_dump(exclude_unset=True) == {"file": "a"}

        for term in (
            "{other, 1}",
            '#{file => <<"a">>, offset => 1}',
            '#{<<"file">> => <<"a">>, <<"offset">> => 2}',
            "#{'__struct__' => 'Elixir.My.Progress', file => <<\"a\">>, offset => 3, extra => 1}",
        ):
            await phoenix.broadcast("t", term)
        missed, *received = await receive_many(messages, 4)
        assert missed == MissedMessages(1)
        assert {message.offset for message in received} == {1, 2, 3}


async def test_oversized_message_of_a_beam_node_is_missed_on_its_topic(erlang):
    async with (
        open_node(unique("py"), cookie=COOKIE, max_message=100_000) as node,
        open_beam(erlang, unique("phoenix")) as beam,
        open_pubsub(node, NAME) as pubsub,
        pubsub.subscribe("t") as messages,
        pubsub.subscribe("other") as other,
    ):
        phoenix = Phoenix(node, beam, pubsub, 1)
        await start_adapter(beam, 1)
        await node.connect(beam.name)
        await phoenix.wait_for_join()
        for term in 'binary:copy(<<"x">>, 1000000)', "lists:seq(1, 100000)":
            await phoenix.broadcast("t", term)
            assert await messages.receive() == MissedMessages(1)
        await phoenix.broadcast("other", "1")
        assert await other.receive() == 1


async def test_first_meeting_with_a_beam_node_causes_no_notice(phoenix):
    async with phoenix.pubsub.subscribe("t") as messages:
        await phoenix.pubsub.broadcast("t", 1)
        await phoenix.node.connect(phoenix.name)
        await phoenix.wait_for_adapter()
        await phoenix.wait_for_join()
        await phoenix.pubsub.broadcast("t", 2)
        await phoenix.expect_message('{<<"t">>,2}')
        await phoenix.broadcast("t", "3")
        assert await receive_many(messages, 3) == [1, 2, 3]


@with_phoenix((False, 1), (True, 1))
async def test_returning_beam_node_notifies_all_topics(phoenix):
    async with phoenix.pubsub.subscribe("t") as messages:
        await phoenix.node.connect(phoenix.name)
        await phoenix.wait_for_adapter()
        await phoenix.pubsub.broadcast("other", 1)
        await phoenix.expect_message('{<<"other">>,1}')

        await phoenix.node.disconnect(phoenix.name)
        await phoenix.node.connect(phoenix.name)
        assert await messages.receive() == MissedMessages(0)
        await phoenix.pubsub.broadcast("other", 2)
        await phoenix.expect_message('{<<"other">>,2}')


@pytest.fixture
async def pubsubs(a, b):
    """The pubsubs of two connected Python nodes."""
    async with open_pubsub(a, NAME) as local, open_pubsub(b, NAME, pool_size=2) as remote:
        await a.connect(B)
        yield local, remote


async def test_slow_subscriber_misses_messages(pubsubs, autojump_clock, caplog):
    local, remote = pubsubs
    async with remote.subscribe("t", max_buffer_size=3) as slow, remote.subscribe("t") as fast:
        for number in range(10):
            await local.broadcast("t", number)
        await trio.sleep(1)
        assert await receive_many(slow, 3) == [0, 1, 2]
        await local.broadcast("t", 10)
        assert await receive_many(slow, 2) == [MissedMessages(7), 10]
        assert await receive_many(fast, 11) == list(range(11))
    assert len([record for record in caplog.records if "too slow" in record.getMessage()]) == 1


async def test_end_of_burst_is_reported_without_later_message(pubsubs, autojump_clock):
    local, _remote = pubsubs
    async with local.subscribe("t", max_buffer_size=3) as messages:
        await trio.sleep(5)
        tasks = trio.lowlevel.current_statistics().tasks_living
        for _burst in range(2):
            for number in range(10):
                await local.broadcast("t", number)
            await trio.sleep(60)
            with trio.fail_after(1):
                assert await receive_many(messages, 4) == [0, 1, 2, MissedMessages(7)]
            await wait_all_tasks_blocked()
            assert trio.lowlevel.current_statistics().tasks_living == tasks


async def test_subscriber_that_stays_slow_can_account_for_all_messages(pubsubs, autojump_clock):
    async def publish():
        for number in range(500):
            await local.broadcast("t", number)
            await trio.sleep(0.01)

    local, _remote = pubsubs
    async with local.subscribe("t", max_buffer_size=2) as messages, trio.open_nursery() as nursery:
        nursery.start_soon(publish)
        expected = 0
        while expected < 500:
            with trio.fail_after(1):
                message = await messages.receive()
            assert message == expected or isinstance(message, MissedMessages)
            expected += message.count if isinstance(message, MissedMessages) else 1
            await trio.sleep(0.07)
    assert expected == 500


async def test_very_slow_subscriber_still_gets_messages(single_node, autojump_clock, nursery):
    async def publish():
        with suppress(trio.ClosedResourceError):
            while True:
                await pubsub.broadcast("t", 1)
                await trio.sleep(0.1)

    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=3) as messages,
    ):
        nursery.start_soon(publish)
        received = []
        for _ in range(20):
            await trio.sleep(1)
            received.append(await messages.receive())
    assert received[10:].count(1) >= 4


async def test_broadcast_while_pubsub_closes_raises_only_that_it_is_closed(single_node):
    async def overflow(ticks, *, task_status):
        async with pubsub.subscribe("t", max_buffer_size=2):
            await pubsub.broadcast("t", 1)
            await pubsub.broadcast("t", 2)
            task_status.started()
            for _ in range(ticks):
                await trio.lowlevel.checkpoint()
            with suppress(trio.ClosedResourceError):
                await pubsub.direct_broadcast(single_node.name, "t", 3)

    for ticks in list(range(8)) * 4:
        async with trio.open_nursery() as outer, open_pubsub(single_node, NAME) as pubsub:  # noqa: ASYNC112 - the task outlives the pubsub
            await outer.start(overflow, ticks)
        with pytest.raises(trio.ClosedResourceError):
            await pubsub.broadcast("t", 4)


async def test_drops_are_reported_when_node_drains(single_node):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=2) as messages,
    ):
        for number in range(5):
            await pubsub.broadcast("t", number)
        await single_node.drain(0)
        assert [message async for message in messages] == [0, 1, MissedMessages(3)]


async def test_error_leaves_slow_subscription_unwrapped(single_node, autojump_clock):
    async def fall_behind():
        async with pubsub.subscribe("t", max_buffer_size=2):
            for number in range(5):
                await pubsub.broadcast("t", number)
            raise KeyError

    async with open_pubsub(single_node, NAME) as pubsub:
        await trio.sleep(5)
        tasks = trio.lowlevel.current_statistics().tasks_living
        with pytest.raises(KeyError):
            await fall_behind()
        await trio.sleep(1)
        assert trio.lowlevel.current_statistics().tasks_living == tasks


async def test_unknown_name_warns_once(a, b, caplog):
    async with open_pubsub(a, NAME) as pubsub, open_pubsub(b, "My.Pubsub"):
        await pubsub.broadcast("t", 1)
        assert not caplog.records  # No peer is connected yet.
        await a.connect(B)
        for number in range(3):
            await pubsub.broadcast("t", number)
    (warning,) = [
        record for record in caplog.records if "pubsub named My.PubSub" in record.getMessage()
    ]
    assert B in warning.getMessage()


async def test_close_ends_subscriptions(single_node):
    async with open_pubsub(single_node, NAME) as pubsub:
        subscription = pubsub.subscribe("t")
        messages = await subscription.__aenter__()
    with pytest.raises(trio.EndOfChannel):
        await messages.receive()
    await subscription.__aexit__(None, None, None)
    with pytest.raises(trio.ClosedResourceError):
        await pubsub.broadcast("t", 1)
    with pytest.raises(KeyError):  # Errors from the block are not wrapped.
        async with open_pubsub(single_node, NAME) as pubsub, pubsub.subscribe("t"):
            raise KeyError("mine")


async def test_drain_ends_subscriptions(single_node):
    async with open_pubsub(single_node, NAME) as pubsub, pubsub.subscribe("t") as messages:
        await pubsub.broadcast("t", 1)
        await single_node.drain(0)
        assert [message async for message in messages] == [1]


UNENCODABLE_PAYLOADS = [
    (1, 2),
    [1],
    "text",
    {"a": (1,)},
    {"a": b"\xff"},
    {"a": {"b": {1, 2}}},
    {(1,): 2},
    {"at": {Atom("__struct__"): Atom("Elixir.My.Struct")}},
]


async def test_unencodable_payload_is_rejected(pubsubs):
    local, remote = pubsubs
    async with remote.subscribe("t") as messages:
        for payload in UNENCODABLE_PAYLOADS:
            with pytest.raises(EncodeError):
                await local.broadcast_event("t", "e", payload)
        await local.broadcast_event("t", "e", {"a": [1, 2.5, None, True, {"b": "c"}]})
        [event] = await receive_many(messages)
        assert event.payload == {b"a": [1, 2.5, None, True, {b"b": b"c"}]}


async def test_binary_event_name_limit(pubsubs):
    local, remote = pubsubs
    long = "\N{SNOWMAN}" * 86
    longest = "\N{SNOWMAN}" * 85  # 258 and 255 bytes
    async with remote.subscribe(longest) as messages:
        for topic, event in (long, "e"), ("t", long):
            with pytest.raises(EncodeError, match="255"):
                await local.broadcast_event(topic, event, b"\xff")
        await local.broadcast_event(long, long, {})
        await local.broadcast_event(longest, longest, b"\xff")
        assert await receive_many(messages) == [ChannelEvent(longest, longest, b"\xff")]


async def test_invalid_options(single_node):
    for options in ({"name": ""}, {"name": 3}, {"pool_size": 0}, {"pool_size": 129}):
        with pytest.raises(ConfigurationError):
            async with open_pubsub(single_node, **{"name": NAME, **options}):
                raise AssertionError(options)
