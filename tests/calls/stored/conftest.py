import pytest

from tests.calls.stored.stores import PostgresStore, SqliteStore, create_store, open_cluster
from tests.support.postgres_server import postgres_cluster


@pytest.fixture(scope="session")
def postgres_server():
    with postgres_cluster() as server:
        yield server


async def _new_postgres_store(server):
    await server.ensure_running()
    await server.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    store = PostgresStore(server)
    await create_store(store.url)
    return store


async def _new_sqlite_store(folder):
    store = SqliteStore(folder / "keys.db")
    await create_store(store.url)
    return store


@pytest.fixture
async def postgres_store(postgres_server):
    return await _new_postgres_store(postgres_server)


@pytest.fixture
async def sqlite_store(tmp_path):
    return await _new_sqlite_store(tmp_path)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def _server_or_none(request):
    return request.getfixturevalue("postgres_server") if request.param == "postgres" else None


@pytest.fixture
async def store(_server_or_none, tmp_path):
    """A new store of each real kind. Its tests need the real clock."""
    if _server_or_none is None:
        return await _new_sqlite_store(tmp_path)
    return await _new_postgres_store(_server_or_none)


@pytest.fixture
async def cluster(store):
    async with open_cluster(store) as cluster:
        yield cluster


@pytest.fixture
async def memory_cluster():
    """A cluster on the store in memory. A test that waits must ask for ``autojump_clock``."""
    async with open_cluster() as cluster:
        yield cluster
