"""The commands under ``store``, which work on the database of stored keys, and need no node."""

import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Annotated
from uuid import UUID

from cyclopts import App, Parameter

from barnacle_trio import ConfigurationError
from barnacle_trio._base.environment import read_variable
from barnacle_trio._base.formatting import cut_at_password, shorten
from barnacle_trio._calls.stored import STORE_VARIABLE, maintenance
from barnacle_trio._calls.stored.copying import OnProgress, copy_store, undo_copy
from barnacle_trio._calls.stored.databases.interface import Connection, Database, require_usable
from barnacle_trio._calls.stored.databases.urls import FORMS, parse_store
from barnacle_trio._calls.stored.maintenance import PlannedCall
from . import _console as console
from ._console import CommandError
from ._options import Flag, Integer
from ._store_text import describe_call, encode_key, format_call, format_state

DEFAULT_LIMIT = 100
MAX_LIMIT = 100_000

_STORE_HELP = f"""A store is {FORMS}. Other users of this machine can read command lines, so put a
password into {STORE_VARIABLE}, PGPASSWORD or ~/.pgpass.

Examples:

```
barnacle store create sqlite:keys.db
barnacle store show wallets acme --store sqlite:keys.db
barnacle store copy sqlite:keys.db postgresql://shop@db/shop
```"""

_COPY_HELP = """From the start of the copy, calls on SOURCE fail. Restart the workers with TARGET
once it is complete. Run the command again to finish an interrupted copy."""

store_app = App(
    name="store",
    help="Create, copy and inspect the database of stored keys.",
    help_epilogue=_STORE_HELP,
    version_flags=(),
)

Url = Annotated[
    str | None, Parameter(show_default=False, help=f"the store. Defaults to {STORE_VARIABLE}.")
]
Limit = Annotated[Integer, Parameter(help="the most planned calls to print.")]


@store_app.command
async def create(url: Url = None, /) -> None:
    """Create a store, unless it exists. Several of these may run concurrently."""
    database = _choose(url, "pass a URL")
    if await maintenance.create_store(database):
        await console.write(f"created the store {database.label}")
    else:
        await console.write(f"the store {database.label} already exists")


@store_app.command(help_epilogue=_COPY_HELP)
async def copy(
    source: str,
    target: Annotated[str | None, Parameter(show_default=False)] = None,
    /,
    *,
    undo: Flag = False,
    force: Flag = False,
) -> None:
    """Move all states, receipts and planned calls to another database.

    Args:
      source: the store that the workers have used so far.
      target: a database with an empty store, with an incomplete copy, or with none.
      undo: make SOURCE usable again after an interrupted copy. This does not touch TARGET.
      force: with --undo, do so even if the copy is complete. SOURCE lacks what was saved since.
    """
    old = parse_store(source)
    if undo:
        await _undo(old, force)
        return
    if force:
        raise ConfigurationError("--force works only with --undo: a target must always be empty")
    if target is None:
        raise ConfigurationError("expected a TARGET after the SOURCE, or --undo (see --help)")

    new = parse_store(target)
    with _reporting_progress(old) as on_progress:
        await copy_store(old, new, on_progress)
    await console.write(f"{old.label} has moved to {new.label}: start the workers with that store")


async def _undo(source: Database, force: bool) -> None:
    if await undo_copy(source, force=force):
        _note(
            "warning: the copy is usable too, and the two stores will differ: stop all workers "
            "that use the copy, and delete it"
        )
    await console.write(f"workers can use the store {source.label}")


@contextmanager
def _reporting_progress(source: Database) -> Iterator[OnProgress]:
    """Show a progress bar on a terminal, and the remedy if the source is left unusable."""
    from rich.console import Console  # Other commands do not need rich.
    from rich.progress import MofNCompleteColumn, Progress

    screen = Console(stderr=True)
    columns = (*Progress.get_default_columns(), MofNCompleteColumn())
    progress = Progress(*columns, console=screen, redirect_stdout=False)
    task = progress.add_task("copying rows", start=False, total=None)

    def on_progress(copied: int, total: int) -> None:
        progress.start_task(task)
        progress.update(task, completed=copied, total=total)
        if screen.is_terminal:
            progress.start()

    try:
        try:
            yield on_progress
        finally:
            if screen.is_terminal:
                progress.stop()
    except BaseException:
        if progress.tasks[0].started:
            _note(
                f"the copy is incomplete, so workers cannot use {source.label}: run this command "
                "again, or add --undo"
            )
        raise


@store_app.command
async def show(name: str, key: str, /, *, store: Url = None, limit: Limit = DEFAULT_LIMIT) -> None:
    """Print the state of a key as JSON, and then its planned calls and timers.

    Args:
      name: the name of the Stored.
      key: the key, as for "barnacle call". Write a tuple as a JSON array.
    """
    _check_limit(limit)
    lines = []
    async with _open(store) as connection:
        for encoded in encode_key(key) if name.isprintable() else ():
            state = await maintenance.read_state(connection, name, encoded)
            calls = await maintenance.list_planned_for(connection, name, encoded, limit + 1)
            if state is not None or calls:
                lines += [format_state(state), *_format_calls(calls, limit)]
    if not lines:
        raise CommandError(f"{_quote(name)} has no state and no planned call for {_quote(key)}")
    await console.write(*lines)


@store_app.command
async def planned(*, store: Url = None, limit: Limit = DEFAULT_LIMIT) -> None:
    """List planned calls and timers: the failing ones with their errors, and then the next ones."""
    _check_limit(limit)
    async with _open(store) as connection:
        calls = await maintenance.list_planned(connection, limit + 1)
    await console.write(*_format_calls(calls, limit))
    if not calls:
        _note("there are no planned calls")


@store_app.command
async def drop(call_id: Annotated[str, Parameter(name="ID")], /, *, store: Url = None) -> None:
    """Delete a planned call or a timer, so that it never changes its key.

    Args:
      call_id: its ID, from "barnacle store planned".
    """
    try:
        parsed = UUID(call_id)
    except ValueError:
        raise ConfigurationError(
            f"expected an ID from `barnacle store planned`, got {_quote(call_id)}"
        ) from None

    call = await maintenance.drop_planned(_choose(store), parsed.bytes)
    if call is None:
        raise CommandError(f"there is no planned call {parsed}: it may have run, or been dropped")
    await console.write(f"dropped {describe_call(call)}")


def _choose(url: str | None, remedy: str = "pass --store") -> Database:
    if url is None and (url := read_variable(STORE_VARIABLE)) is None:
        raise ConfigurationError(f"no store is given: {remedy}, or set {STORE_VARIABLE} to {FORMS}")
    return parse_store(url)


@asynccontextmanager
async def _open(url: str | None) -> AsyncIterator[Connection]:
    database = _choose(url)
    async with maintenance.connect(database) as connection:
        require_usable(database, await connection.describe())
        yield connection


def _check_limit(limit: int) -> None:
    if not 0 < limit <= MAX_LIMIT:
        raise ConfigurationError(f"--limit must be from 1 to {MAX_LIMIT}, got {limit}")


def _format_calls(calls: list[PlannedCall], limit: int) -> list[str]:
    lines = [line for call in calls[:limit] for line in format_call(call)]
    return [*lines, "... and more: raise --limit"] if len(calls) > limit else lines


def _quote(argument: str) -> str:
    """The user may have put the store's URL in the place of another argument."""
    return shorten(cut_at_password(argument))


def _note(text: str) -> None:
    print(f"barnacle: {text}", file=sys.stderr)
