"""Helpers shared by the fuzz targets."""

from barnacle_trio._base.errors import RemoteProtocolError


def attempt(parse, *args, error=RemoteProtocolError, limit=900, **options):
    """Return the result of `parse`, or None if it rejects the input with `error`.

    The error message must be shorter than `limit` characters, so that it fits into a log.
    """
    try:
        return parse(*args, **options)
    except error as rejection:
        is_brief = len(str(rejection)) < limit
    assert is_brief
    return None


def sliced(data, size):
    """Split `data` into chunks of `size` bytes, as it might arrive from a socket."""
    return [data[offset : offset + size] for offset in range(0, len(data), size)]
