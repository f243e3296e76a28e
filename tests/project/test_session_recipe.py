"""Follow the manual's advice on a process group per session, while a device reconnects."""

from contextlib import suppress

import pytest
import trio

from barnacle_trio import Atom, ConnectError, Node, PeerUnreachable

DEVICE = "device-7"


async def run_session(node, device, forward):
    """Follow "Names" in docs/guides/global.md, which describes this design but shows no code."""
    async with node.open_mailbox() as mailbox:
        for old in await node.group_members("sessions", device):
            with suppress(ConnectError), trio.move_on_after(2):
                await node.send(old, Atom("stop"))
        mailbox.join_group("sessions", device)

        while (command := await mailbox.receive()) != Atom("stop"):
            with trio.fail_after(5):
                await forward(command)


async def hang(*_arguments):
    await trio.sleep_forever()


async def connect_device(nursery, node):
    """Start a session on the node, and return the list of the commands that it forwards."""
    commands = []

    async def forward(command):
        commands.append(command)

    nursery.start_soon(run_session, node, DEVICE, forward)
    await trio.sleep(3)
    return commands


async def send_command(node, command):
    """Send a command to the first member of the device's group, as a gateway does."""
    members = await node.group_members("sessions", DEVICE)
    await node.send(members[0], command)
    await trio.sleep(0.1)


@pytest.mark.parametrize("same_node", [False, True], ids=["another node", "the same node"])
async def test_commands_reach_the_new_session(same_node, autojump_clock, a, b, nursery):
    await a.connect(b.name)
    old = await connect_device(nursery, a)
    new = await connect_device(nursery, a if same_node else b)

    await send_command(a, 1)
    await send_command(b, 2)
    assert (old, new) == ([], [1, 2])


async def test_session_with_a_dead_connection_leaves(autojump_clock, a, b, nursery):
    async def run_stuck_session():
        with pytest.raises(trio.TooSlowError):
            await run_session(a, DEVICE, hang)

    await a.connect(b.name)
    nursery.start_soon(run_stuck_session)
    await trio.sleep(1)
    await send_command(a, 1)
    new = await connect_device(nursery, b)
    await trio.sleep(3)

    await send_command(a, 2)
    assert new == [2]


async def fail_to_connect(_node, pid, _message):
    raise PeerUnreachable(f"{pid.node.name} refused the connection")


@pytest.mark.parametrize("send", [hang, fail_to_connect])
async def test_new_session_joins_although_a_fake_send_fails(
    send, autojump_clock, a, b, nursery, monkeypatch
):
    await a.connect(b.name)
    await connect_device(nursery, a)

    # A real send waits or fails if a frozen peer's queue is full. In memory, it never fills up.
    with monkeypatch.context() as patch:
        patch.setattr(Node, "send", send)
        await connect_device(nursery, b)

    assert len(await b.group_members("sessions", DEVICE)) == 2


async def test_both_sessions_remain_after_a_partition(autojump_clock, a, b, nursery):
    await connect_device(nursery, a)
    await connect_device(nursery, b)
    await a.connect(b.name)
    await trio.sleep(60)
    assert len(await a.group_members("sessions", DEVICE)) == 2
