"""The messages between the reader and the server of a stream.

The server is a gen_server. A reader calls it with ``{open, Ref, Argument}``, and then repeatedly
with ``{next, Ref}``. Each reply is a list of items, ``done``, or ``{Kind, Reason}``.

Python readers append ``Window, MaxBytes, MaxElements`` to ``open``. Before the reply to a call, the
server then sends up to ``Window`` bytes of items as ``{{next, Ref}, Items}``. Before the reply
``{Kind, Reason}`` for an exception, it sends ``{{failure, Details}, []}`` with `Failure.to_term`.

A window for each call costs a round trip for each window. So after the first window, a Python
reader casts ``{credit, Ref, Bytes}``. From then on, the server sends ``{{size, Bytes}, Items}``
while it has credit, and replies only at the end.

The stream of a remote function is opened by a job instead, and begins with ``{Ref, {started,
Server}}``. See "Remote generators" in docs/internals/protocol.md.
"""

from typing import Any

from barnacle_trio.etf import Atom

GROUP_SCOPE = "pg"
# Open streams for one name on one node. A draining server answers ``count`` with a higher number.
MAX_STREAMS = 1000

OPEN = Atom("open")
NEXT = Atom("next")
CREDIT = Atom("credit")
SIZE = Atom("size")
COUNT = Atom("count")
DONE = Atom("done")
STARTED = Atom("started")
FAILURE = Atom("failure")

ERROR = Atom("error")
CANCELLED = Atom("stream_cancelled")
DRAINING = Atom("draining")
NOT_THE_CALLER = Atom("not_the_caller")
UNKNOWN_REQUEST = Atom("unknown_request")

STREAM = Atom("stream")


def stream_group(name: str) -> Any:
    """Return the ``pg`` group of the processes that serve a stream."""
    return STREAM, Atom(name)


def draining_group(name: str) -> Any:
    """Return the group to which a server moves when it accepts only readers on its own node."""
    return Atom("draining_stream"), Atom(name)


def cordoned_stream_group(name: str) -> Any:
    """Return the group to which a server moves while its node is cordoned."""
    return Atom("cordoned_stream"), Atom(name)
