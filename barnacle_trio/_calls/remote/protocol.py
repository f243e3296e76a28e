"""The names and terms of remote functions. See "Remote functions" in docs/internals/protocol.md."""

from typing import Any

from barnacle_trio.etf import Atom

NAME_PREFIX = "remote:"  # Of the jobs of a function, or the stream server of a generator.
STREAM_JOB_PREFIX = "remote-stream:"  # Of the jobs that run a generator.
ERPC_MODULE = "python"

# The keys of a request.
ARGS = Atom("args")
KWARGS = Atom("kwargs")
TRACE = Atom("trace")
CONTEXT = Atom("context")
READER = Atom("reader")
# The caller is a Python node that reads which fields of the result's pydantic models were not set.
READS_UNSET = Atom("unset")
TYPED = Atom("typed")  # The arguments as they were typed for ``barnacle call``.
IDEMPOTENCY_KEY = Atom("idempotency_key")
CALL_ID = Atom("call_id")  # Random bytes, which all attempts at a call with ``retries`` share.
PLANNED = Atom("planned")  # The request has only a key, and stands for its next planned call.

# The keys of a declared exception.
CLASS = Atom("class")
PATH = Atom("path")
ATTRIBUTES = Atom("attributes")
FIELDS = Atom("fields")
MESSAGE = Atom("message")
ERRORS = Atom("errors")
RECORD = Atom("record")


def named_items(term: Any) -> dict[str, Any] | None:
    """Convert an Erlang map or keyword list to a dict with string keys.

    Return None if ``term`` is neither, or if a key is not an atom or a binary. If a key is
    repeated, the first value counts, as in Elixir's keyword lists.
    """
    if type(term) not in (dict, list):
        return None

    items: dict[str, Any] = {}
    for pair in term.items() if type(term) is dict else term:
        match pair:
            case tuple((Atom(name), value)):
                items.setdefault(name, value)
            case tuple((bytes(key), value)):
                items.setdefault(key.decode(errors="replace"), value)
            case _:
                return None
    return items
