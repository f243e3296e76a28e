"""Reads keys, and formats states and planned calls, without the user's classes."""

from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice, product
from typing import Any
from uuid import UUID

from barnacle_trio import Atom, to_term
from barnacle_trio._base.errors import printable
from barnacle_trio._base.formatting import cut_middle
from barnacle_trio._calls.remote.protocol import ARGS, KWARGS
from barnacle_trio._calls.stored.maintenance import PlannedCall
from barnacle_trio.etf import DecodeError, EncodeError, decode
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._encode import canonical
from ._json import format_term, parse_value

MAX_MEANINGS = 256  # of one key. Each item of a tuple multiplies them.
MAX_ARGUMENT_CHARS = 200


def encode_key(text: str) -> list[bytes]:
    """Return each key that a string can stand for: ``7`` may be a number, a string or an atom."""
    value = parse_value(text)
    terms = [*islice(_meanings(value), MAX_MEANINGS), *_meanings(text)]
    keys: dict[bytes, None] = {}
    for term in terms:
        with suppress(EncodeError):
            keys[canonical(term)] = None
    return list(keys)


def _meanings(value: Any) -> Iterator[Any]:
    if type(value) is list:
        yield from product(*(islice(_meanings(item), MAX_MEANINGS) for item in value))
        return

    yield value
    if type(value) is str:
        # An enum member is the atom of its name in lower case.
        forms: list[Callable[[], Any]] = [
            lambda: to_term(UUID(value), UUID),
            lambda: Atom(value),
            lambda: Atom(value.lower()),
        ]
        if value.startswith("base64:"):
            forms.append(lambda: b64decode(value.removeprefix("base64:"), validate=True))
        for form in forms:
            with suppress(ValueError):
                yield form()


def format_state(state: bytes | None) -> str:
    if state is None:
        return "no state"
    try:
        return format_term(decode(state))
    except DecodeError as error:
        return printable(f"a damaged state: {error}")


def format_call(call: PlannedCall) -> list[str]:
    """Return a line for the call, and another for its last error if it has failed."""
    if call.failures:
        timing = f"next attempt at {_format_time(call.due)}"
    elif call.is_timer:
        timing = f"timer for {_format_time(call.due)}"
    else:
        timing = f"planned at {_format_time(call.planned_at)}"

    lines = [f"{UUID(bytes=call.id)}  {describe_call(call)}  {timing}"]
    if call.failures:
        times = "once" if call.failures == 1 else f"{call.failures} times"
        lines.append(f"  failed {times}: {printable((call.error or b'').decode(errors='replace'))}")
    return lines


def describe_call(call: PlannedCall) -> str:
    """Return a string such as ``wallets: deposit("ann", 5)``."""
    words = ["?", "..."]
    with suppress(DecodeError, KeyError, TypeError, AttributeError):  # The row may be damaged.
        words[0] = format_term(decode_bare(call.key)[0])
        if call.arguments is not None:
            request = decode(call.arguments)
            rest = list(map(format_term, request[ARGS][1:]))
            rest += (
                f"{name.decode(errors='replace')}={format_term(term)}"
                for name, term in request[KWARGS].items()
            )
            words[1:] = [cut_middle(", ".join(rest), MAX_ARGUMENT_CHARS)] if rest else []
    return printable(f"{call.name}: {call.function}({', '.join(words)})")


def _format_time(timestamp: float) -> str:
    try:
        return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%dT%H:%M:%SZ}"
    except OverflowError, ValueError, OSError:  # A timer can be set beyond the year 9999.
        return f"{timestamp:g} s after 1970"
