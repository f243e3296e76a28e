"""Messages between local processes and processes on real BEAM nodes."""

import pytest
import trio

from barnacle_trio import Atom, ImproperList, ProcessExit

TRACED = "seq_trace:set_token(label, {any, term}), seq_trace:set_token(send, true)"


async def test_messages_by_pid_and_name(stage):
    node, beam, puppet = stage.node, stage.beam, await stage.puppet()
    async with node.open_mailbox("box") as box:
        await node.send(puppet.pid, "by pid")
        await puppet.run("register(puppet, self())")
        await node.send(("puppet", beam.name), "by name")
        node.send_nowait(puppet.pid, "now")
        assert await puppet.received(3) == [b"by pid", b"by name", b"now"]
        await puppet.run("B ! {self(), hi}, {box, N} ! there", B=box.pid, N=Atom(node.name))
        assert await box.receive() == (puppet.pid, Atom("hi"))
        assert await box.receive() is Atom("there")

    # A message to a missing process is dropped silently.
    await node.send(await stage.dead_pid(), 1)
    await node.send(("nobody", beam.name), 1)
    await puppet.run("B ! 1, {nobody, N} ! 1", B=box.pid, N=Atom(node.name))
    assert await node.ping(beam.name)


async def test_send_to_alias(stage):
    puppet = await stage.puppet()
    alias = await puppet.run("put(a, alias()), get(a)")
    await stage.node.send(alias, "one")
    stage.node.send_nowait(alias, "two")
    assert await puppet.received(2) == [b"one", b"two"]
    await puppet.run("unalias(get(a))")
    await stage.node.send(alias, "three")
    assert await puppet.received() == []


@pytest.mark.parametrize("token", ["ok", TRACED], ids=["plain", "traced"])
async def test_reply_to_local_alias(stage, token):
    """Current gen_servers reply to the caller's alias."""
    puppet = await stage.puppet()

    async def reply():
        [(_, (_, tag), question)] = await puppet.received(1)
        assert question == b"question"
        assert isinstance(tag, ImproperList)
        code = f"{token}, A ! {{T, answer}}, A ! {{T, again}}"
        await puppet.run(f"[alias | A] = T, {code}", T=tag)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(reply)
        assert await stage.node.call(puppet.pid, "question") is Atom("answer")


async def test_first_message_connects(node, beam):
    async with node.open_mailbox("box") as box:
        await beam.eval("register(shell, self())")
        await node.send(("shell", beam.name), "hello")
        assert node.nodes.value == {beam.name}
        assert await beam.eval('receive <<"hello">> -> got after 5000 -> nothing end') == "got"
        await node.disconnect(beam.name)
        await beam.eval(
            f"(fun F() -> nodes() =:= [] orelse (timer:sleep(5) =:= ok andalso F()) end)(),"
            f"[{{box, '{node.name}'}} ! N || N <- lists:seq(1, 100)], ok"
        )
        assert [await box.receive() for _ in range(100)] == list(range(1, 101))
        assert node.nodes.value == {beam.name}


@pytest.mark.parametrize("by_name", [False, True], ids=["by pid", "by name"])
async def test_traced_and_priority_signals(stage, erlang, by_name):
    """Sequential tracing and priority signals use their own control messages."""
    puppet = await stage.puppet(trap_exit=True)
    async with stage.node.open_mailbox("box") as box:
        to = (Atom("box"), Atom(stage.node.name)) if by_name else box.pid
        await puppet.run(f"{TRACED}, T ! traced, seq_trace:set_token([])", T=to)
        assert await box.receive() is Atom("traced")
        await puppet.run(f"link(B), {TRACED}, exit(B, bye)", B=box.pid)
        with pytest.raises(ProcessExit, match="bye"):
            await box.receive()
    assert await puppet.received(1) == [(Atom("EXIT"), box.pid, Atom("bye"))]
    async with stage.node.open_mailbox() as linked:
        await puppet.run(f"spawn(fun() -> link(B), {TRACED}, exit(end_of_it) end)", B=linked.pid)
        with pytest.raises(ProcessExit, match="end_of_it"):
            await linked.receive()
    if int(erlang.version) < 28:
        return  # Priority signals were added in OTP 28.
    async with stage.node.open_mailbox("box") as box:
        to = to if by_name else box.pid
        await puppet.run("seq_trace:set_token([]), erlang:send(T, urgent, [priority])", T=to)
        await puppet.run(f"{TRACED}, erlang:send(T, traced, [priority])", T=to)
        assert [await box.receive(), await box.receive()] == [Atom("urgent"), Atom("traced")]
        await puppet.run("erlang:exit(B, now, [priority])", B=box.pid)
        with pytest.raises(ProcessExit, match="now"):
            await box.receive()


async def test_global_name_for_local_process(stage):
    puppet = await stage.puppet()
    async with stage.node.open_mailbox() as box:
        assert await puppet.run("global:register_name(n, P)", P=box.pid) is Atom("yes")
        assert await puppet.run("global:whereis_name(n)") == box.pid
        await puppet.run("global:send(n, hello)")
        assert await box.receive() is Atom("hello")
    gone = "(fun F() -> global:whereis_name(n) =:= undefined orelse F() end)()"
    assert await puppet.run(gone) is True


async def test_deeply_nested_map_key_is_dropped(stage):
    """A MapSet of nested structs is such a map. The connection must stay open."""
    puppet = await stage.puppet()
    async with stage.node.open_mailbox() as box:
        deep = "lists:foldl(fun(N, Inner) -> #{N => Inner} end, x, lists:seq(1, 12))"
        await puppet.run(f"B ! #{{{deep} => []}}, B ! next", B=box.pid)
        assert await box.receive() is Atom("next")
        assert box.rejected == 1
