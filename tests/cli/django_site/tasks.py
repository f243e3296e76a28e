"""Functions that return the pid of their database connection."""

from collections.abc import Iterator

from django.contrib.contenttypes.models import ContentType  # This needs `django.setup()`.
from django.db import connections

from barnacle_trio import remote


def _backend() -> int:
    with connections[ContentType.objects.db].cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@remote
def in_thread() -> int:
    return _backend()


@remote(in_process=True)
def in_process() -> int:
    return _backend()


@remote
def stream_in_thread() -> Iterator[int]:
    yield _backend()


@remote(in_process=True)
def stream_in_process() -> Iterator[int]:
    yield _backend()
