"""Reads the address of a store. An error never shows it, since it may have a password."""

from pathlib import Path

from barnacle_trio._base.errors import ConfigurationError
from .interface import Database

FORMS = "sqlite:PATH or postgresql://USER@HOST/DATABASE"


def parse_store(url: object) -> Database:
    """Return the database for an address, without touching it, or raise `ConfigurationError`."""
    if not isinstance(url, str):
        raise ConfigurationError(f"store must be a str, as in {FORMS}, got {type(url).__name__}")

    url = url.strip()
    if url.startswith("sqlite:"):
        return _parse_sqlite(url.removeprefix("sqlite:"))
    # libpq also takes pairs such as ``host=db``, and its parser explains other programs' URLs.
    if "postgres" in url.partition("://")[0] or "=" in url.partition(":")[0]:
        return _parse_postgres(url)
    raise ConfigurationError(
        f"store must be {FORMS}, without quotes (the value is not shown, as it may contain a "
        "password)"
    )


def _parse_sqlite(path: str) -> Database:
    from .sqlite import SqliteDatabase

    if path.startswith("//"):
        raise ConfigurationError(
            "programs disagree on whether the path in sqlite:///... is relative: write "
            "sqlite:keys.db for a relative path, or sqlite:/data/keys.db for an absolute one"
        )
    if path in ("", ":memory:") or "\0" in path:
        raise ConfigurationError(
            "a store in SQLite needs the path of a file, as in sqlite:keys.db. For a store in "
            "memory, use the nodes of barnacle_trio.testing"
        )
    return SqliteDatabase(Path(path).expanduser().absolute())


def _parse_postgres(url: str) -> Database:
    try:
        from barnacle_trio._postgres.dsn import parse_dsn
        from .postgres import PostgresDatabase
    except ImportError as error:
        raise ConfigurationError(
            "a store in PostgreSQL needs psycopg and libpq: "
            f"pip install 'barnacle-trio[postgres]' ({error})"
        ) from error
    return PostgresDatabase(parse_dsn(url, "store"))
