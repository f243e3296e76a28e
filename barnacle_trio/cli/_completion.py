"""Tab completion. cyclopts generates the scripts, which ask these functions for some values."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Literal

import trio
from cyclopts import App

from barnacle_trio import BarnacleError
from barnacle_trio._base.names import parse_name
from barnacle_trio.epmd import names
from barnacle_trio.strategies._spec import KINDS

if TYPE_CHECKING:
    from cyclopts.completion import CompletionContext

# Seconds to wait for the local port mapper. If none is running, the query fails immediately.
PORT_MAPPER_TIMEOUT = 2.0

Shell = Literal["bash", "zsh", "fish"]

# What follows the generated script. It refers to that script's function by name.
_EPILOGUES: dict[Shell, str] = {
    "bash": r"""
# Bash splits words at : and @, so join the parts of node names and strategies again.
_barnacle_joined() {
  local word previous joined=()
  for word in "${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
    if [[ $word == [:@] || ( $word && $previous == [:@] ) ]]; then
      joined[${#joined[@]}-1]+=$word
    else
      joined+=("$word")
    fi
    previous=$word
  done
  local COMP_WORDS=("${joined[@]}") COMP_CWORD=$((${#joined[@]} - 1))
  _barnacle
  COMPREPLY=("${COMPREPLY[@]//\\,/,}")  # A comma needs no backslash.
  local kept=${COMP_WORDS[COMP_CWORD]%"$2"}  # Bash replaces only the last part, which is $2.
  COMPREPLY=("${COMPREPLY[@]#"$kept"}")
}
complete -F _barnacle_joined barnacle
""",
    "zsh": """
(( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i }
compdef _cyclopts_barnacle barnacle
""",
    "fish": "",
}


def completion_script(app: App, shell: Shell) -> str:
    return app.generate_completion(shell=shell) + _EPILOGUES[shell]


def complete_strategy(context: CompletionContext) -> dict[str, str]:
    """Return the names of the strategies with their meanings or, after a colon, local nodes."""
    name, colon, argument = context.incomplete.partition(":")
    if colon:
        *earlier, typed = argument.split(",")
        takes_nodes = name in KINDS and ":NODE" in KINDS[name].form
        nodes = _node_names(typed) if takes_nodes else []
        return {f"{name}:{','.join([*earlier, node])}": "" for node in nodes}

    candidates: dict[str, str] = {}
    for name, kind in KINDS.items():
        if kind.form.startswith(f"{name}:"):
            # A shell adds a space after a single candidate, but not after the common part of two.
            candidates |= {f"{name}:": kind.meaning, f"{name}:...": kind.form}
        else:
            candidates[name] = kind.meaning
    return candidates


def complete_node(context: CompletionContext) -> list[str]:
    return _node_names(context.incomplete)


def _node_names(typed: str) -> list[str]:
    """Return the names that local nodes may have. The port mapper knows only their base names."""
    basename, at, _ = typed.partition("@")
    basenames = [basename] if at else trio.run(_registered_names)
    hostname = socket.gethostname()
    hosts = {"127.0.0.1", "localhost", hostname.partition(".")[0], hostname}
    return sorted(filter(parse_name, (f"{name}@{host}" for name in basenames for host in hosts)))


async def _registered_names() -> list[str]:
    with trio.move_on_after(PORT_MAPPER_TIMEOUT), suppress(BarnacleError):
        return list(await names())
    return []
