"""The `barnacle` command and its subcommands. Requires the ``cli`` extra."""

# This file registers the commands, and runs one.
#
# run, names, discover, epmd  `_run.py`
# status, watch, page         `_status.py`
# ping, doctor                `_doctor.py` collects the data, and `_findings.py` judges it
# call, functions             `_call.py` with `_json.py`, and `_functions.py`; both connect through
#                             `_cluster.py`
# serve                       `_serve.py` has the options, and `_worker_settings.py` completes them.
#                             `_modules.py` imports the user's modules, with `_django.py`.
#                             `_lifespan.py` runs `_worker.py`, `_worker_log.py` prints its log, and
#                             `_shutdown.py` limits the time to exit
# cordon, uncordon            `_cordon.py`
# store                       `_store.py`, whose keys and calls `_store_text.py` reads and formats
# demo                        `_demo.py`, whose processes run `_demo_node.py`
# all commands                `_options.py`, `_console.py` (output and exit codes), `_completion.py`

import logging
import os
import sys
from collections.abc import Sequence
from difflib import get_close_matches
from functools import partial
from importlib.metadata import version
from inspect import iscoroutinefunction
from pathlib import Path
from shutil import get_terminal_size
from typing import Annotated, cast, get_args

import trio
from cyclopts import App, CycloptsError, Parameter, UnknownCommandError, UnusedCliTokensError

from barnacle_trio import ConfigurationError
from barnacle_trio._base.platform.processes import raise_open_file_limit
from barnacle_trio._base.platform.stdout import use_utf8
from barnacle_trio.strategies._quoting import redact
from barnacle_trio.strategies._spec import KINDS
from ._call import CALL_HELP, call
from ._completion import Shell, completion_script
from ._console import BROKEN_PIPE, BUG, OK, configure_logging, describe_failure, run_until_signal
from ._cordon import CORDON_HELP, cordon, uncordon
from ._doctor import doctor, ping
from ._functions import FUNCTIONS_HELP, functions
from ._options import Flag
from ._run import discover, epmd, list_names, run
from ._serve import SERVE_HELP, serve
from ._status import page, status, watch
from ._store import store_app

MIN_TERMINAL_WIDTH = 20  # columns; with fewer, laying out the help text may loop forever

_STRATEGY_HELP = "\n".join(
    [
        "STRATEGY says how nodes are discovered. Several strategies are queried concurrently.\n",
        *(f"- `{kind.form}`: {kind.meaning}" for kind in KINDS.values()),
    ]
)
_RUN_HELP = f"""{_STRATEGY_HELP}

Examples:

```
barnacle run --name a@127.0.0.1 local-epmd
barnacle run --name b@127.0.0.1 --json epmd:a@127.0.0.1,b@127.0.0.1
barnacle run --name my_app@10.0.0.7 --cookie-file /run/cookie dns:my-app.internal
ERL_FLAGS="-name c@127.0.0.1 -setcookie s3cret" barnacle run local-epmd
```

SIGTERM or Ctrl-C shuts the node down cleanly, with exit code 0. A second signal stops it
immediately."""

_DISCOVER_HELP = f"""{_STRATEGY_HELP}

Examples:

```
barnacle discover local-epmd
barnacle discover dns:my_app@my-app.internal --fallback epmd:my_app@10.0.0.7
```

Exit codes: 0 complete result, 1 discovery failed, 3 partial result."""

_DOCTOR_HELP = """Checks, in order: name, host, port mapper, registration, port, TLS (if
certificates are given), handshake, version, cookie, and the answer to a ping. The command connects
as a hidden node. It does not test whether the node can connect back: one direction is enough.

Exit codes: 0 the nodes can connect (there may be warnings), 1 a check failed."""

_STATUS_HELP = """Exit codes: 0 all nodes are up (or there are no other nodes), 1 the node did not
respond, 3 the node responded but some of its peers are not up. A script can use this to wait for
the cluster or to stop a deployment:

```
barnacle status shop@10.0.3.7 && ./deploy
```"""

_COMPLETION_HELP = """To enable completion, add this line to your shell's startup file:

- bash, `~/.bashrc`: `eval "$(barnacle completion bash)"`
- zsh, `~/.zshrc`: `eval "$(barnacle completion zsh)"`
- fish, `~/.config/fish/config.fish`: `barnacle completion fish | source`"""

_MAIN_HELP = """Exit codes: 0 success, 1 failure, 2 usage error, 3 partial result,
130 interrupted. Errors are printed as one line on standard error."""


def _version() -> str:
    """Return the version, and report the codec in use on stderr, where scripts ignore it."""
    from barnacle_trio.etf._speed import COMPILED

    codec = "compiled" if COMPILED else "pure Python"
    sys.stderr.write(f"message codec: {codec}\n")
    return version("barnacle-trio")


app = App(
    name="barnacle",
    help="Keep the nodes of a cluster connected, over Distributed Erlang.",
    help_epilogue=_MAIN_HELP,
    help_format="markdown",
    version=_version,
    version_flags=["--version", "-V"],
    exit_on_error=False,
    print_error=False,
)


def _command_names(parent: App = app) -> list[str]:
    return [name for name in parent if not name.startswith("-")]


_HelpWord = Annotated[str | None, Parameter(completer=lambda _: [*_command_names(), *KINDS])]


@app.command(name="help")
def explain(word: _HelpWord = None, /) -> None:
    """Show help for a command or a strategy, or list all commands.

    Args:
      word: a command or strategy name, as in "barnacle help run" and "barnacle help dns".
    """
    if word is None:
        app.help_print([])
        return
    name = word.partition(":")[0]
    kind = KINDS.get(name)
    is_command = word in app and not word.startswith("-")

    if is_command:
        app.help_print([word])
    if is_command and kind is not None:
        print(f"\nThere is also a strategy named {name}:")
    if kind is not None:
        print(f"{kind.form}\n  {kind.meaning}")
    elif not is_command:
        raise _unknown_name_error(word, "command or strategy", [*_command_names(), *KINDS])


def _unknown_name_error(word: str, what: str, known: Sequence[str]) -> ConfigurationError:
    similar = get_close_matches(word.partition(":")[0], known, n=1)
    hint = f"did you mean {similar[0]}?" if similar else f"choose from {', '.join(known)}"
    return ConfigurationError(f"unknown {what} {redact(word)}: {hint}")


@app.command(name="version")
def print_version() -> None:
    """Print the version (same as --version)."""
    app.version_print()


@app.command(help_epilogue=_COMPLETION_HELP)
def completion(shell: Shell | None = None, /) -> None:
    """Print a tab completion script for a shell.

    Args:
      shell: the shell to print the script for. Defaults to $SHELL.
    """
    chosen = shell or Path(os.environ.get("SHELL", "")).name
    if chosen not in get_args(Shell):
        raise ConfigurationError(
            "$SHELL is not a supported shell: run barnacle completion bash, zsh or fish"
        )
    print(completion_script(app, cast(Shell, chosen)), end="")


@app.command
async def demo(*, plain: Flag = False) -> None:
    """Watch a three-node cluster lose a node, move its keys and keep a balance (about 20 seconds).

    The demo uses only loopback, runs its own port mapper and cleans up after itself. The exit
    code is 0 if the cluster healed each time.

    Args:
      plain: print plain text, without colours or control characters.
    """
    from barnacle_trio.cli._demo import run_demo  # imports rich, which other commands do not need

    configure_logging(0, long_running=False)
    await run_demo(plain=plain)


@store_app.default
def _explain_store() -> None:
    app.help_print(["store"])


app.command(run, help_epilogue=_RUN_HELP)
app.command(serve, help_epilogue=SERVE_HELP)
app.command(call, help_epilogue=CALL_HELP)
app.command(store_app)
app.command(cordon, help_epilogue=CORDON_HELP)
app.command(uncordon)
app.command(ping)
app.command(page)
app.command(doctor, help_epilogue=_DOCTOR_HELP)
app.command(status, help_epilogue=_STATUS_HELP)
app.command(watch)
app.command(functions, help_epilogue=FUNCTIONS_HELP)
app.command(list_names, name="names")
app.command(discover, help_epilogue=_DISCOVER_HELP)
app.command(epmd)


def run_command_line(arguments: Sequence[str]) -> int:
    """Run a command and return its exit code. Never raises."""
    use_utf8()
    raise_open_file_limit()
    width = get_terminal_size().columns
    if width < MIN_TERMINAL_WIDTH or "COLUMNS" in os.environ:  # COLUMNS may be 0
        os.environ["COLUMNS"] = str(max(width, MIN_TERMINAL_WIDTH))

    try:
        code = _run_command(arguments)
        sys.stdout.flush()
    except UnknownCommandError as error:
        return _report_unknown_command(error, app)
    except UnusedCliTokensError as error:
        if list(error.command_chain or ()) == ["store"]:
            return _report_unknown_command(error, store_app)
        return _report_failure(error)
    except (Exception, KeyboardInterrupt, SystemExit, BaseExceptionGroup) as error:
        return _report_failure(error)
    return code


def _run_command(arguments: Sequence[str]) -> int:
    command, bound, unparsed = app.parse_args(list(arguments))
    # The only parameter that is not parsed is `stop`, for commands that shut down gracefully.
    events = {name: trio.Event() for name in unparsed}
    run_command = partial(command, *bound.args, **bound.kwargs, **events)

    if iscoroutinefunction(command):
        return trio.run(partial(run_until_signal, run_command, **events))
    run_command()
    return OK


def _report_unknown_command(error: CycloptsError, parent: App) -> int:
    """The message from cyclopts lists only some of the commands, or none."""
    word = error.unused_tokens[0] if error.unused_tokens else ""
    return _report_failure(_unknown_name_error(word, "command", _command_names(parent)))


def _report_failure(error: BaseException) -> int:
    """Print one line about an error, and return the exit code."""
    code, line = describe_failure(error)
    if code == BUG:
        logging.getLogger("barnacle_trio.cli").info(
            "traceback of the internal error", exc_info=error
        )
        line = f"{line} (use -v for a traceback)"

    try:
        if line is not None:
            print(f"barnacle: {line}", file=sys.stderr, flush=True)
    except OSError:
        pass  # standard error is closed

    if code == BROKEN_PIPE:
        # The interpreter flushes standard output again when it exits, and would print an error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return code
