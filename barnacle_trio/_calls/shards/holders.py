"""Finds the calls that would wait for a key which one of their own callers holds.

Each running call by key has a token, and passes it to its nested calls after those of its own
callers. The tokens travel like a value of `propagate_context`, so they also pass through functions
without a key. Only the owner of a key can tell whether a token belongs to a call that still holds
it. That matters because a task can outlive the call that has started it.
"""

import itertools
import os
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from barnacle_trio.etf import Atom

_CONTEXT = Atom("context")  # The key of a request that has the propagated values.
_NAME = b"barnacle_trio.holders"
# Only the innermost callers are kept, so that a chain of background tasks cannot grow for ever.
MAX_HOLDERS_BYTES = 2048

# Most calls make no nested call, so a call's own token joins the others only in a nested request.
# Until the call starts, the token is in its request, under a key that no peer can send.
OWN_TOKEN = object()
current_token: ContextVar[bytes | None] = ContextVar("token of a call by key", default=None)


def holders_of(request: dict[Any, Any]) -> bytes:
    """Return the tokens that a request carries, separated by spaces."""
    if _CONTEXT not in request:
        return b""
    context = request[_CONTEXT]
    tokens = context.get(_NAME) if type(context) is dict else None
    return tokens[-MAX_HOLDERS_BYTES:] if type(tokens) is bytes else b""


def pass_on(request: dict[Any, Any], token: bytes) -> None:
    """Make the nested calls of ``request`` carry ``token``, after those that it carries itself."""
    tokens = {_NAME: holders_of(request) + b" " + token}
    context = request.get(_CONTEXT)
    # The tokens come first, since a worker keeps only the first values of a request with too many.
    request[_CONTEXT] = tokens | context | tokens if type(context) is dict else tokens


def new_tokens() -> Iterator[bytes]:
    """Return an endless series of tokens that no other series has."""
    template = os.urandom(6).hex().encode() + b"%x"
    return map(template.__mod__, itertools.count())
