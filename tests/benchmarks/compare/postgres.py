"""A PostgreSQL server with its default settings, so that each commit waits for the disk."""

import subprocess
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import psycopg

from tests.benchmarks.compare.programs import HOST
from tests.support.postgres_server import find_program

# PostgreSQL refuses to run as root, which we are in our namespace.
AS_NOBODY = ("unshare", "--map-user=65534", "--map-group=65534")


def url_of(database, host=HOST):
    return f"postgresql://postgres@{host}/{database}"


def execute(database, statement, *values):
    with psycopg.connect(url_of(database), autocommit=True) as connection:
        connection.execute(statement, values or None)


@contextmanager
def run_server(*other_hosts):
    """Yield the server's main process and a folder on the same disk."""
    with TemporaryDirectory() as folder:
        data = Path(folder, "data")

        def run(program, *arguments):
            command = [*AS_NOBODY, find_program(program), "-D", data, *arguments]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "-A", "trust", "-U", "postgres", "--no-sync", "--no-locale", "-E", "UTF8")
        (data / "pg_hba.conf").write_text("host all all samenet trust\n")
        hosts = ",".join([HOST, *other_hosts])
        run("pg_ctl", "start", "-l", Path(folder, "log"), "-o", f"-h {hosts} -k ''")
        try:
            yield psutil.Process(int((data / "postmaster.pid").read_text().split()[0])), folder
        finally:
            run("pg_ctl", "stop", "-m", "immediate")
