"""Planned calls and timers: calls that are saved with a transaction, and run afterwards."""

import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any
from uuid import UUID, uuid7

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.validation import is_number
from barnacle_trio._calls.remote.function import (
    CallOptions,
    Definition,
    RemoteFunction,
    definition_of,
    options_of,
)
from barnacle_trio._calls.remote.propagation import add_variables
from barnacle_trio._calls.remote.protocol import ARGS, KWARGS
from barnacle_trio._calls.remote.signature import Signature
from barnacle_trio._calls.shards.holders import forget_holders
from barnacle_trio._calls.shards.keys import describe_key
from barnacle_trio._conversion.api import ConversionError, within_limits
from .databases.interface import Plan
from .draft import Draft, current_draft
from .states import LIMITS, encode_stably, limited

_EARLIEST_TIMER = 1.0  # In a row, 0 stands for "as soon as possible".


def call_soon[**P](function: RemoteFunction[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
    """Plan a call for any stored key. It is saved with the current transaction, or not at all.

        wallets[owner] -= cents
        call_soon(deposit, to, cents)

    The call changes its key exactly once, even if every worker restarts meanwhile. Its other
    effects, such as sending mail, happen at least once. Its result is dropped. The calls that one
    key plans for another run in order. One that raises, or takes five minutes, is tried again after
    up to a minute, and the later ones wait for it.

    The arguments are converted now, and may have up to 256 KiB. The values of `propagate_context`
    are saved with them.

    Raises:
      RuntimeError: this is not called during a call for a stored key.
      ConfigurationError: the function has no stored keys, or has ``raises`` or options; or this
        transaction has already planned 10,000 calls, or 16 MiB.
      TypeError: the arguments do not match the parameters.
      ConversionError: an argument does not match its annotation, or they are too large.
    """
    _plan("call_soon", None, function, args, kwargs)


def call_later[**P](
    seconds: float, function: RemoteFunction[P, Any], /, *args: P.args, **kwargs: P.kwargs
) -> UUID:
    """Set a timer: plan a call for the current key that runs after so many seconds.

    A timer is never early by its worker's clock, but can be late. It ends without running if its
    key is deleted. Otherwise, it is like a call of `call_soon`, and so are the exceptions.

    Returns:
      The id for `cancel_timer`, which a state can hold.
    """
    if not is_number(seconds) or not math.isfinite(seconds):
        raise ConfigurationError(f"seconds must be a finite number, got {safe_repr(seconds)}")
    due = _require_draft("call_later").database.time_in(seconds)
    return _plan("call_later", due, function, args, kwargs)


def call_at[**P](
    when: datetime, function: RemoteFunction[P, Any], /, *args: P.args, **kwargs: P.kwargs
) -> UUID:
    """Like `call_later`, for a `datetime` with a time zone. A time in the past means now."""
    if not _is_aware(when):
        raise ConfigurationError(
            "when must be a datetime with a time zone, since workers may be in different ones, as "
            f"in datetime.now(UTC) + timedelta(hours=1), got {safe_repr(when)}"
        )
    due = _require_draft("call_at").clock_offset + when.timestamp()
    return _plan("call_at", due, function, args, kwargs)


def cancel_timer(timer: UUID) -> None:
    """Cancel a timer of the current key, as part of the current transaction.

    After that is saved, the timer never runs, even if it was due. Nothing happens if it has already
    run, or belongs to another key.

    Raises:
      RuntimeError: this is not called during a call for a stored key.
      ConfigurationError: ``timer`` is not a `UUID`.
    """
    if not isinstance(timer, UUID):
        raise ConfigurationError(
            f"timer must be the UUID from call_later() or call_at(), got {safe_repr(timer)}"
        )
    _require_draft("cancel_timer").cancel(timer.bytes)


def _is_aware(when: object) -> bool:
    return isinstance(when, datetime) and when.utcoffset() is not None


def _require_draft(method: str) -> Draft:
    if (draft := current_draft()) is None:
        raise RuntimeError(
            f"{method}() is saved with a transaction, so it works only during a call for a stored "
            "key: move it into a function with shards=Stored(...), and pass that to node.run()"
        )
    return draft


def _plan(
    method: str, due: float | None, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> UUID:
    draft = _require_draft(method)
    definition = _check_function(method, function)
    signature = definition.planned_signature
    signature.check_binding(args, kwargs)
    key = args[0] if args else kwargs[signature.parameters[0].name]
    shard, encoded_key, _holders, _ = definition.key_parameter.address_of_call(args, kwargs, {})
    name = definition.shards.name if definition.shards else ""
    if due is not None and (name, key) != (draft.name, draft.key):
        raise ConfigurationError(
            f"{method}() sets a timer for the call's own key {describe_key(draft.key)} of "
            f"{draft.name!r}, got {describe_key(key)} of {name!r}: let the timer's function plan "
            "that call with call_soon()"
        )

    try:
        with limited("store the data under a key, and pass that key"):
            arguments = encode_stably(_create_request(signature, args, kwargs))
    except ConversionError as error:
        raise error._prepend_name(f"{method}({definition.label})").with_traceback(None) from None

    timer = uuid7()
    plan = Plan(
        id=timer.bytes,
        name=name,
        key=encoded_key,
        shard=shard,
        is_timer=due is not None,
        due=0.0 if due is None else max(float(due), _EARLIEST_TIMER),
        planned_at=draft.database.now(),
        function=definition.name,
        arguments=arguments,
    )
    draft.plan(plan)
    return timer


def _create_request(
    signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[Any, Any]:
    terms, keywords = signature.by_name(within_limits(LIMITS, signature.dump_request, args, kwargs))
    request = {ARGS: terms, KWARGS: {word.encode(): term for word, term in keywords.items()}}
    signature.load_request(request)  # What the worker would refuse for ever must fail now.
    add_variables(request)
    forget_holders(request)
    return request


def _check_function(method: str, function: Any) -> Definition:
    definition = definition_of(function, method)
    subject = f"{method}() cannot plan {definition.label}()"
    if not definition.is_transaction:
        raise ConfigurationError(
            f"{subject}, which has no stored key that could record that it has run: declare it "
            "with shards=Stored(...), or call it from a planned function that has one"
        )
    if definition.raises:
        raise ConfigurationError(
            f"{subject}, which has raises=, because nobody could catch the exception: plan a "
            "function that checks for that case, before it changes anything"
        )
    if options_of(function) != CallOptions():
        raise ConfigurationError(
            f"{subject} with options, because a planned call is repeated until it has been saved "
            "once: remove options(...)"
        )
    return definition
