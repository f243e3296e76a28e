"""What a function with ``shards`` or ``covers`` must be like, and which options it cannot have."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from barnacle_trio._base.callables import redacted_repr, signature_of
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from .implementation import POSITIONAL_KINDS
from .signature import yields

if TYPE_CHECKING:
    from barnacle_trio._calls.shards.declaration import Shards


class Definition(Protocol):
    """The parts of a function's definition that the checks read."""

    @property
    def function(self) -> Callable[..., Any]: ...
    @property
    def label(self) -> str: ...
    @property
    def in_process(self) -> bool: ...
    @property
    def is_transaction(self) -> bool: ...
    @property
    def shards(self) -> Shards[Any] | None: ...
    @property
    def covers(self) -> Shards[Any] | None: ...


def check_keyed_definition(definition: Definition) -> None:
    """Raise `ConfigurationError` if a function does not fit its ``shards`` or ``covers``."""
    from barnacle_trio._calls.shards.declaration import Shards

    name = definition.label
    for option, value in (("shards", definition.shards), ("covers", definition.covers)):
        if value is not None and not isinstance(value, Shards):
            raise ConfigurationError(
                f'{option} must be a Shards, such as Shards("tenants", str), '
                f"got {redacted_repr(value)}"
            )
    if definition.shards is not None and definition.covers is not None:
        raise ConfigurationError(
            f"{name}() has both shards= and covers=: use shards= for a call that concerns one key, "
            "or covers= for one that concerns all keys"
        )
    check_keyed_serving(definition, None, in_process=definition.in_process)

    if definition.covers is not None:
        if definition.covers._is_stored:
            raise ConfigurationError(
                f"{name}() cannot cover {definition.covers!r}, whose states are in the database, "
                "and not in the workers: read them with node.stream(stored.scan)"
            )
        if yields(definition.function):
            raise ConfigurationError(
                f"{name}() has covers=, but yields, and run_all() collects one result from each "
                "worker: return a list"
            )
        return

    if yields(definition.function):
        check_keyed_stream(definition)
    first = next(iter(signature_of(definition.function).parameters.values()), None)
    if first is None or first.kind not in POSITIONAL_KINDS or first.default is not first.empty:
        found = "no parameter" if first is None else repr(first.name)
        raise ConfigurationError(
            f"{name}() has shards=, so its first parameter is the key: expected a positional "
            f"parameter without a default, got {found}"
        )


def check_keyed_stream(definition: Definition) -> None:
    """Raise `ConfigurationError` if a user's stream has stored keys."""
    if definition.shards is not None and definition.shards._is_stored:
        raise ConfigurationError(
            f"{definition.label}() yields, but each call for a key of {definition.shards!r} is one "
            "transaction: return a list, or follow the key with node.stream(stored.watch, key)"
        )


def check_idempotency_key(definition: Definition, key: object) -> None:
    if key is None:
        return
    if not definition.is_transaction:
        raise no_receipts_error(definition)
    if not isinstance(key, str) or not key:
        raise ConfigurationError(
            f"idempotency_key must be a str that is not empty, got {safe_repr(key)}"
        )


def no_receipts_error(definition: Definition) -> ConfigurationError:
    return ConfigurationError(
        f"{definition.label}() is not a call for a stored key, so nothing could remember its "
        "idempotency_key: remove the option, or declare the function with shards=Stored(...)"
    )


def check_keyed_serving(
    definition: Definition, batch: int | None, *, in_process: bool | None
) -> None:
    """Raise `ConfigurationError` if a worker would run a function away from its keys."""
    if definition.shards is None and definition.covers is None:
        return

    subject = f"{definition.label}() has {'covers' if definition.shards is None else 'shards'}="
    if in_process:
        raise ConfigurationError(
            f"{subject}, so it cannot have in_process=True: a worker process would not see the "
            "state of the keys. Move the computation to another function, and call that one"
        )
    if batch is not None:
        raise ConfigurationError(
            f"{subject}, so it cannot have batch=: a batch would mix the calls of several keys, "
            "which wait and move separately. Move the batches to a function of their own"
        )


def check_keyed_call(definition: Definition, node: str | None) -> None:
    """Raise `ConfigurationError` if a call by key has the option ``node``."""
    if definition.shards is not None and node is not None:
        raise ConfigurationError(
            f"{definition.label}() has shards=, so it cannot have the option node=: a call runs on "
            "the node that owns its key. Remove the option"
        )


def check_covering_call(definition: Definition, method: str, node: str | None) -> None:
    """Raise `ConfigurationError` if a function with ``covers`` would run on an arbitrary worker."""
    if node is None:
        raise ConfigurationError(
            f"{definition.label}() has covers=, so {method}() would see only the keys of one "
            "worker: use run_all(), or choose the worker with options(node=...)"
        )
