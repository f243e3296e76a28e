"""Start real BEAM nodes for tests, and evaluate Erlang code on them.

Starting an Erlang VM takes a second of CPU time, but starting a node in a running VM takes
milliseconds. So VMs are pooled, and each is reset before the next test uses it.
"""

import atexit
import itertools
import os
import subprocess
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from tests.support.ports import EPMD_PORT
from tests.support.process import Program, run_program

COOKIE = "a_cookie_for_tests_only"
EVAL_TIMEOUT = 20
NO_AUTO_CONNECT = ("-kernel", "dist_auto_connect", "never")
"""Flags for a node that a test disconnects right after connecting.

Without them, its `global` server sometimes reconnects in order to greet the new peer.
"""

NO_CRASH_DUMP = {"ERL_CRASH_DUMP_BYTES": "0"}
VM_FLAGS = ("-noshell", "+S", "1:1")

EVAL_SERVER = r"""
Evaluate = fun Evaluate() ->
  receive
    {evaluate, Line} ->
      Result =
        try
          {ok, Tokens, _} = erl_scan:string(Line),
          {ok, Parsed} = erl_parse:parse_exprs(Tokens),
          {value, Value, _} = erl_eval:exprs(Parsed, []),
          Value
        catch Class:Reason -> {'CAUGHT', Class, Reason}
        end,
      io:format("~n=> ~0tp~n", [Result]),
      Evaluate()
  end
end,
Begin = fun
  (already_started) -> ok;
  ({Name, Cookie, Options, AutoConnect}) ->
    logger:set_primary_config(level, notice),
    application:set_env(kernel, dist_auto_connect, AutoConnect),
    {ok, _} = net_kernel:start(Name, Options),
    erlang:set_cookie(Cookie)
end,
AwaitExit = fun AwaitExit(P) ->
  is_process_alive(P) andalso begin erlang:yield(), AwaitExit(P) end
end,
End = fun(Before) ->
  logger:set_primary_config(level, none),
  [global:unregister_name(Name) || Name <- global:registered_names()],
  net_kernel:stop(),
  Leftover = processes() -- Before,
  [exit(P, kill) || P <- Leftover],
  [AwaitExit(P) || P <- Leftover],
  seq_trace:reset_trace(),
  logger_std_h:filesync(default),
  global:info(),
  case ets:info(global_locks, size) of 0 -> clean; _ -> locked end
end,
Serve = fun Serve(Before, Evaluator) ->
  case io:get_line('') of
    "$begin " ++ Rest ->
      {ok, Tokens, _} = erl_scan:string(Rest),
      {ok, Settings} = erl_parse:parse_term(Tokens),
      Begin(Settings),
      New = spawn(Evaluate),
      io:format("~n=> ready~n"),
      Serve(Before, New);
    "$end" ++ _ ->
      io:format("~n=> ~s~n", [End(Before)]),
      Serve(Before, none);
    Line when is_list(Line) ->
      Evaluator ! {evaluate, Line},
      Serve(Before, Evaluator);
    _ -> erlang:halt(0, [{flush, false}])
  end
end,
timer:start(),
Serve(processes(), none).
"""
"""An Erlang program that evaluates each input line in one process and prints ``=> RESULT``.

The `timer` server starts first, so that the reset spares it. Its supervisor would give up if every
test killed it.

If a node stops while `global` merges with another node, the names lock is never released, and all
later merges in that VM would hang. The reset then prints ``locked``, and the VM is not reused.
"""

_name_counter = itertools.count(1)
_idle_vms = defaultdict(list)


def unique(basename, host="127.0.0.1"):
    """Return a node name that no other test uses."""
    return f"{basename}_{os.getpid()}_{next(_name_counter)}@{host}"


class Beam(Program):
    """A running BEAM node, or another program that speaks the protocol of `EVAL_SERVER`."""

    def __init__(self, name, process, stdin=None):
        super().__init__(process, stdin)
        self.name = name
        self._request_lock = trio.Lock()

    async def start_node(self, settings):
        """Start the node with `settings`, an Erlang term, and wait until it is ready."""
        await self.write(f"$begin {settings}.\n")
        assert await self.answer(seconds=90) == "ready"  # Startup is slow on a busy machine.

    async def eval(self, code):
        """Evaluate an Erlang expression on the node and return its value as ``~0tp`` prints it."""
        return await self.ask(" ".join(code.split()).rstrip(".") + ".")

    async def ask(self, line, seconds=EVAL_TIMEOUT):
        """Send one line and return the reply."""
        async with self._request_lock:
            await self.write(f"{line}\n")
            return await self.answer(seconds)

    async def answer(self, seconds=EVAL_TIMEOUT):
        """Wait for the next reply and return it."""
        line = await self.take(lambda line: line.startswith("=> "), seconds)
        return line.removeprefix("=> ")

    async def stop_node(self):
        """Stop the node but keep its VM running. Return whether the VM can be reused."""
        with trio.move_on_after(10), suppress(AssertionError, trio.BrokenResourceError):
            self.thaw()
            await self.write("$end\n")
            while (answer := await self.answer()) not in ("clean", "locked"):
                pass
            return answer == "clean"
        return False

    @property
    def log(self):
        """The printed lines that are not replies."""
        return [line for line in self.lines if line and not line.startswith("=> ")]


class PooledVM:
    """A reusable Erlang VM that serves as the process of a `Program`."""

    def __init__(self, erlang):
        self._popen = subprocess.Popen(
            erlang.command(
                *("-setcookie", "nobody", "-start_epmd", "false", *VM_FLAGS[1:], "-eval"),
                " ".join(EVAL_SERVER.split()),
            ),
            env=erlang.environ(**NO_CRASH_DUMP),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self.pid = self._popen.pid
        self.send_signal = self._popen.send_signal
        self.kill = self._popen.kill

    def open_streams(self):
        """Return duplicates of the VM's stdin and stdout, for use in one test."""
        pipes = (self._popen.stdin, self._popen.stdout)
        return [trio.lowlevel.FdStream(os.dup(pipe.fileno())) for pipe in pipes]

    async def wait(self):
        return await trio.to_thread.run_sync(self._popen.wait)

    def is_running(self):
        """Return whether the VM is still running. If it is not, close its pipes."""
        if self._popen.poll() is None:
            return True

        self._popen.stdin.close()
        self._popen.stdout.close()
        return False

    def stop(self):
        with self._popen:
            self.kill()


@atexit.register
def _stop_idle_vms():
    for vm in itertools.chain(*_idle_vms.values()):
        vm.stop()


@asynccontextmanager
async def _open_pooled_beam(erlang, name, settings):
    """Run a node in an idle VM, or in a new one, and return the VM to the pool afterwards."""
    idle = _idle_vms[erlang.version]
    vm = idle.pop() if idle else PooledVM(erlang)
    stdin, stdout = vm.open_streams()
    beam = Beam(name, vm, stdin)
    beam.read(stdout)

    try:
        await beam.start_node(settings)
        yield beam
    finally:
        with trio.CancelScope(shield=True):
            is_reusable = vm.is_running() and await beam.stop_node()
            if not is_reusable:
                await beam.kill()
            await trio.aclose_forcefully(stdin)
            await trio.aclose_forcefully(stdout)

        if vm.is_running():
            idle.append(vm)


@asynccontextmanager
async def open_beam(
    erlang, name=None, *, cookie=COOKIE, flags=(), env=None, short=False, epmd=False
):
    """Run a BEAM node until the block ends. It starts no port mapper unless ``epmd`` is set.

    The node runs in a pooled VM unless it needs special flags or environment variables.
    """
    name = name or unique("beam")

    # A pooled VM can apply these two settings without a restart.
    hidden = "-hidden" in flags
    no_auto_connect = flags[-3:] == NO_AUTO_CONNECT
    other_flags = flags[:-3] if no_auto_connect else flags
    needs_own_flags = any(flag != "-hidden" for flag in other_flags)
    needs_own_epmd = epmd or os.environ["ERL_EPMD_PORT"] != str(EPMD_PORT)

    if not (env or needs_own_flags or needs_own_epmd):
        domain = "shortnames" if short else "longnames"
        options = f"#{{name_domain => {domain}, hidden => {str(hidden).lower()}}}"
        auto_connect = "never" if no_auto_connect else "undefined"
        settings = f"{{'{name}', '{cookie}', {options}, {auto_connect}}}"
        async with _open_pooled_beam(erlang, name, settings) as beam:
            yield beam
        return

    command = [erlang.path, "-sname" if short else "-name", name, "-setcookie", cookie]
    if not epmd:
        command += ["-start_epmd", "false"]
    command += [*VM_FLAGS, *flags, "-eval", " ".join(EVAL_SERVER.split())]

    environ = erlang.environ(**NO_CRASH_DUMP, **(env or {}))
    async with run_program(*command, kind=partial(Beam, name), env=environ) as beam:
        await beam.start_node("already_started")
        yield beam
