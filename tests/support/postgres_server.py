"""A real PostgreSQL server for tests, with its own data directory and loopback port."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
import trio

from tests.support.epmd_lab import connect
from tests.support.platforms import is_root, require_posix, socket_folder_parent
from tests.support.ports import free_port
from tests.support.process import is_running, run_program, until
from tests.support.programs import require_libpq, require_program, skip_unless_ci

HOST = "127.0.0.1"
USER = "my_user"
PASSWORD = "sesame-0pen"
DATABASE = "my_app"

# PostgreSQL refuses to run as root, so root starts it as another user.
NOBODY = {"user": "nobody", "group": "nogroup", "extra_groups": []} if is_root() else {}


def find_program(name):
    """Return the path of a PostgreSQL program, preferring the newest installed version."""
    return require_program(name, sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True))


def _require_user_name():
    """Skip the test if the user ID has no name, as with ``docker run --user``."""
    import pwd  # Windows lacks it.

    try:
        pwd.getpwuid(os.geteuid())
    except KeyError:
        skip_unless_ci("initdb needs an entry for this user in /etc/passwd")


class PostgresServer:
    """A server with the database ``my_app``, owned by ``my_user``. TCP clients need a password."""

    def __init__(self, folder):
        self._psycopg = require_libpq()
        self.port = free_port()
        self.folder = folder
        self._data = folder / "data"
        self._log = folder / "log"
        self._process = None
        self._active_settings = None
        """The settings it was started with, or None if it was since stopped or frozen."""

    def create(self):
        password_file = self.folder / "secret"
        password_file.write_text(PASSWORD)
        password_file.chmod(0o644)
        result = subprocess.run(
            [
                *(find_program("initdb"), "-D", self._data, "-U", USER, "--pwfile", password_file),
                *("-A", "scram-sha-256", "--no-sync", "--no-locale", "--encoding=UTF8"),
            ],
            cwd=self.folder,
            capture_output=True,
            check=False,
            **NOBODY,
        )
        assert result.returncode == 0, result.stderr.decode()
        with (self._data / "postgresql.conf").open("a") as settings:
            settings.write(
                f"port = {self.port}\nlisten_addresses = '{HOST}'\n"
                f"unix_socket_directories = '{self.folder}'\n"
                "fsync = off\nshared_buffers = '2MB'\nmax_connections = 30\n"
                "max_wal_senders = 0\nautovacuum = off\n"
            )
        (self._data / "pg_hba.conf").write_text(
            "local all all trust\nhost all all samenet scram-sha-256\n"
        )

    def dsn(self, **overrides):
        parameters = {"host": HOST, "port": self.port, "user": USER, "password": PASSWORD}
        parameters |= {"dbname": DATABASE, **overrides}
        return " ".join(f"{key}={value}" for key, value in parameters.items())

    @contextmanager
    def in_environment(self):
        """Point libpq's environment variables at this server, also for child processes."""
        parameters = {"HOST": HOST, "PORT": str(self.port), "USER": USER, "PASSWORD": PASSWORD}
        with pytest.MonkeyPatch.context() as patch:
            for name, value in {**parameters, "DATABASE": DATABASE}.items():
                patch.setenv(f"PG{name}", value)
            yield

    async def ensure_running(self, *settings):
        """Restart the server unless it is running normally with these ``name=value`` settings."""
        if self._active_settings != settings:
            await self.kill()
            await self.start(*settings)

    async def start(self, *settings, host=None):
        """Start the server, optionally on a `tests.lab.network.Host`."""
        assert self._process is None
        options = [argument for setting in settings for argument in ("-c", setting)]
        command = [find_program("postgres"), "-D", str(self._data), *options]
        user = NOBODY
        if host is not None:  # Only root can enter the host, so the user changes afterwards.
            as_nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
            command = host.command(*as_nobody, *command, "-h", host.address)
            user = {}

        with self._log.open("ab") as log:
            self._process = subprocess.Popen(  # noqa: ASYNC220 - spawning is fast
                command,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                **user,
            )

        def is_ready():
            assert self._process.poll() is None, self._log.read_text()
            with suppress(self._psycopg.OperationalError), self.connect("postgres") as connection:
                databases = connection.execute("SELECT datname FROM pg_database").fetchall()
                if (DATABASE,) not in databases:
                    connection.execute(f"CREATE DATABASE {DATABASE}")
                return True

        await until(is_ready)
        self._active_settings = settings

    async def stop(self):
        self._active_settings = None
        self._process.send_signal(signal.SIGINT)
        await trio.to_thread.run_sync(self._process.wait)
        self._process = None

    async def kill(self):
        """Kill all of the server's processes, even if they are frozen."""
        await trio.to_thread.run_sync(self.end)

    def end(self):
        """Kill the server like `kill`, but without an event loop."""
        if self._process is not None and self._process.poll() is None:
            pids = self._signal(signal.SIGKILL)
            self._process.wait()
            while any(map(is_running, pids)):
                time.sleep(0.005)
        self._process = None
        self._active_settings = None

    def freeze(self):
        """Suspend the server. The kernel still accepts connections and data for it."""
        self._active_settings = None
        self._signal(signal.SIGSTOP)

    def thaw(self):
        self._signal(signal.SIGCONT)

    def _signal(self, signal_number):
        """Signal the server and each of its children, which have their own process groups."""
        pid = self._process.pid
        pids = [pid, *(child.pid for child in psutil.Process(pid).children())]
        for process_id in pids:
            with suppress(ProcessLookupError):
                os.kill(process_id, signal_number)
        return pids

    def connect(self, dbname=DATABASE):
        """Connect as the owner through the Unix socket, which needs no password."""
        parameters = {"host": str(self.folder), "port": self.port, "user": USER, "dbname": dbname}
        return self._psycopg.connect(**parameters, autocommit=True)

    async def execute(self, statement, *parameters):
        def run():
            with self.connect() as connection:
                cursor = connection.execute(statement, parameters)
                return cursor.fetchall() if cursor.description else []

        return await trio.to_thread.run_sync(run)


@contextmanager
def postgres_cluster():
    """Yield a server that is not started yet. On exit, kill it and delete its files."""
    find_program("initdb")
    require_posix("the tests control PostgreSQL with signals and a Unix socket")
    _require_user_name()
    parent = socket_folder_parent()
    with tempfile.TemporaryDirectory(prefix="barnacle-postgres-", dir=parent) as name:
        folder = Path(name)
        if NOBODY:
            shutil.chown(folder, NOBODY["user"], NOBODY["group"])
        server = PostgresServer(folder)
        server.create()
        try:
            yield server
        finally:
            server.end()


@asynccontextmanager
async def open_pooler(server, mode, *, port=None, **settings):
    """Run PgBouncer with the given ``pool_mode``, and yield a connection string for it."""
    port = port or free_port()
    users = server.folder / "pgbouncer.users"
    config_file = server.folder / "pgbouncer.ini"
    users.write_text(f'"{USER}" "{PASSWORD}"\n')
    config = {
        "listen_addr": HOST,
        "listen_port": port,
        "unix_socket_dir": "",
        "auth_type": "scram-sha-256",
        "auth_file": users,
        "pool_mode": mode,
        **({"user": NOBODY["user"]} if NOBODY else {}),
        **settings,
    }
    lines = "\n".join(f"{key} = {value}" for key, value in config.items())
    config_file.write_text(
        f"[databases]\n* = host={HOST} port={server.port}\n[pgbouncer]\n{lines}\n"
    )
    for file in (users, config_file):
        file.chmod(0o644)

    async with run_program(require_program("pgbouncer"), config_file, cwd=server.folder):
        await (await connect(port, HOST)).aclose()  # Wait until it is listening.
        yield server.dsn(port=port)


@asynccontextmanager
async def hold_notification_lock(database):
    """Let a commit with a NOTIFY wait for a synchronous standby that does not exist."""

    async def set_standby(name):
        await database.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        await database.execute("SELECT pg_reload_conf()")

    async def is_waiting():
        if await database.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"):
            return True
        if not nursery.child_tasks:  # The server may not have read the setting yet.
            nursery.start_soon(database.execute, "CREATE TABLE t (); DROP TABLE t; NOTIFY t")
        return False

    async with trio.open_nursery() as nursery:
        await set_standby("gone")
        try:
            await until(is_waiting)
            yield
        finally:
            with trio.move_on_after(5, shield=True):
                await set_standby("")
