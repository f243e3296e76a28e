"""The manual's recipes for gen_servers, run as programs beside a real Elixir node."""

import re

import pytest

from tests.project.test_elixir import elixir
from tests.support.cli_lab import run_python
from tests.support.pages import block_with, normalize

pytestmark = pytest.mark.real_time

COOKIE = "my_cookie"
ELIXIR_NAME = "my_elixir@127.0.0.1"

WAIT_FOR_LOBBY = """
lobby = {:lobby, :"my_app@127.0.0.1"}
Enum.find(Stream.interval(20), fn _ ->
  try do
    :sys.get_state(lobby)
  catch
    :exit, _ -> false
  end
end)
"""
END_MATCHES = """
exit_reason = fn ref -> receive do: ({:DOWN, ^ref, _, _, reason} -> reason) end

player = spawn(fn -> receive do: (:leave -> :ok) end)
match = GenServer.call(lobby, player)
ref = Process.monitor(match)
{:error, {:python_error, "TypeError", _}} = GenServer.call(match, "no number")
2 = GenServer.call(match, 2)
send(player, :leave)
:shutdown = exit_reason.(ref)

# The player has already ended.
true = exit_reason.(Process.monitor(GenServer.call(lobby, player))) in [:shutdown, :noproc]
"""
BAD_REQUEST = "{:error, {:python_error, _, _}} = GenServer.call(lobby, :join)"
FAIL_TO_RECORD = {"await trio.sleep(0.01)": "raise OSError('the database is down')"}
PRINT_STARTS = {"(self.player)": "(self.player); print('started', flush=True)"}
LINK_TO_PLAYER = {
    "process.monitor": "process.trap_exits = True; process.link",
    "Atom, Down,": "Atom, Exit,",
    "(message, Down)": "(message, Exit)",
}

ROOM = """
defmodule Room do
  use GenServer

  def init(owner), do: {:ok, owner}

  def handle_call(:join, {pid, _tag}, owner) do
    Process.monitor(pid)
    send(pid, {:early, 1})
    Process.send_after(self(), {:push, pid}, 50)
    {:reply, :welcome, owner}
  end

  def handle_info({:push, pid}, owner) do
    send(pid, :tick)
    {:noreply, owner}
  end

  def handle_info({:DOWN, _, _, _, reason}, owner) do
    send(owner, {:left, reason})
    {:noreply, owner}
  end
end

{:ok, _} = GenServer.start(Room, self(), name: :room)
receive do: ({:left, reason} -> IO.inspect(reason))
"""
LEAVE_AFTER_TICK = """\
            print(message)
            if message == Atom("tick"):
                break
        try:
            await call_as(node, mailbox, ("nobody", ROOM[1]), 1)
        except ProcessDown as error:
            print(error.reason)
"""


def write_program(block, changes, folder):
    source = block.text
    for old, new in changes.items():
        assert source.count(old) == 1
        source = source.replace(old, new)

    (folder / "program.py").write_text(source, encoding="utf-8")
    return folder / "program.py"


@pytest.mark.parametrize("changes", [{}, LINK_TO_PLAYER], ids=["monitor", "link"])
async def test_server_for_each_match_ends_quietly(changes, mapper, tmp_path):
    block = block_with("py", "class Match:")
    session = re.findall(r"^iex> (.*)\n(.*)$", block.session, re.MULTILINE)
    replay = "\n".join(f"IO.inspect({expression})" for expression, _ in session)
    path = write_program(block, changes | PRINT_STARTS, tmp_path)

    async with run_python(path) as program:
        printed = await elixir(WAIT_FOR_LOBBY + replay + END_MATCHES, ELIXIR_NAME, COOKIE)
        assert program.process.poll() is None, program.err
        result = await program.end()

    assert list(map(normalize, printed)) == [normalize(shown) for _, shown in session]
    assert result.out.splitlines() == ["started"] * 3, "no match is restarted"
    assert re.findall(r"^\[a process\] (.*)", result.err, re.MULTILINE) == ["a call failed"]


@pytest.mark.slow
async def test_lobby_survives_errors_and_matches_still_end(mapper, tmp_path):
    path = write_program(block_with("py", "class Match:"), FAIL_TO_RECORD, tmp_path)

    async with run_python(path) as program:
        await elixir(WAIT_FOR_LOBBY + BAD_REQUEST + END_MATCHES, ELIXIR_NAME, COOKIE)
        result = await program.end()

    assert "OSError: the database is down" in result.err


async def test_mailbox_subscribes_to_a_server_that_monitors_its_caller(mapper, tmp_path):
    block = block_with("py", "async def call_as")
    path = write_program(block, {"            print(message)\n": LEAVE_AFTER_TICK}, tmp_path)

    async with run_python(path) as program:
        assert await elixir(ROOM, ELIXIR_NAME, COOKIE) == [":normal"]
        result = await program.end(None)

    assert result.code == 0, result
    assert result.out.splitlines() == ["welcome", "(Atom('early'), 1)", "tick", "noproc"]


async def test_subscriber_notices_the_end_of_the_server(mapper, tmp_path):
    path = write_program(block_with("py", "async def call_as"), {}, tmp_path)
    stop_after_tick = ROOM.replace(
        "send(pid, :tick)", "send(pid, :tick); send(owner, {:left, :ok})"
    )

    async with run_python(path) as program:
        await elixir(stop_after_tick, ELIXIR_NAME, COOKIE)
        result = await program.end(None)

    assert (result.code, result.out.splitlines()[0]) == (0, "welcome"), result
