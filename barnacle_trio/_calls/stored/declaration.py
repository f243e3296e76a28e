"""`Stored`, the declaration that callers and workers share."""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from inspect import iscoroutine, iscoroutinefunction
from typing import Any, Final, NoReturn, Optional, overload

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.forks import cached_property
from barnacle_trio._calls.module_name import ANY_MODULE
from barnacle_trio._calls.remote.function import Definition, RemoteFunction
from barnacle_trio._calls.remote.source import Source
from barnacle_trio._calls.shards.declaration import Shards
from barnacle_trio._calls.shards.keys import describe_key
from .draft import ABSENT, Draft, current_draft, savepoint
from .states import StateCodec


class Stored[Key, State](Shards[Key]):
    """Keys whose states live in the user's database. Each call for one is a transaction.

        wallets = Stored("wallets", str, int)

        @remote(shards=wallets)
        def deposit(owner: str, cents: int) -> int:
            wallets[owner] = wallets.get(owner, 0) + cents
            return wallets[owner]

    A call's changes are in the database before its caller gets the result. A function that raises
    or is cancelled changes nothing. A call that ends with `ProcessDown` or a timeout may have been
    saved, or may still be; the options ``retries`` and ``idempotency_key`` repeat it safely. A
    worker needs the option ``store`` of `open_node`.

    During a call, and only for its key, this object works like a `dict`: it has ``[key]``, ``in``,
    ``del``, `get` and `setdefault`. Changes in place are saved too. ``del`` also cancels the key's
    timers. Any other use raises `RuntimeError`. A state may have up to 256 KiB.

    A function may call another one directly, which then joins its transaction. If that one raises,
    its changes are undone, even if the exception is caught. That is impossible if it has changed in
    place a state that was read before, so the whole call then fails. An exception that is caught
    within one function, or by its decorator, undoes nothing.

    A call from a transaction, or from a task that it starts, may read stored keys, but fails if it
    would change one. Use `call_soon` for that.

    If ``state_type`` is one class, that may gain fields with defaults, and a worker with the older
    class keeps their values. Whatever else would lose data fails the call with a `ConversionError`,
    which names the field, and leaves the row alone.

    Args:
      name: identifies these keys in the cluster and in the database.
      key_type: as for `Shards`. A worker does not start if the saved keys have another type.
      state_type: any annotation that a remote function's parameter may have.

    Raises:
      ConfigurationError: an argument is invalid. ``state_type`` is checked when it is served.
    """

    _is_stored = True
    __iter__ = None  # Python would otherwise try ``self[0]``, ``self[1]``, and so on.

    @overload
    def __init__(self, name: str, key_type: type[Key], state_type: type[State]) -> None: ...
    @overload
    def __init__(
        self: Stored[Key, Any], name: str, key_type: type[Key], state_type: object
    ) -> None: ...
    @overload
    def __init__(
        self: Stored[Any, Any], name: str, key_type: object, state_type: object
    ) -> None: ...
    def __init__(self, name: str, key_type: Any, state_type: Any) -> None:
        super().__init__(name, key_type)
        self.state_type: Final[Any] = state_type
        self._modules: dict[str, str] = {}  # by the name of each function

    def __repr__(self) -> str:
        return f"Stored({self.name!r}, {self.key_type!r}, {self.state_type!r})"

    def __getstate__(self) -> dict[str, Any]:
        return {"name": self.name, "key_type": self.key_type, "state_type": self.state_type}

    def __setstate__(self, state: dict[str, Any]) -> None:
        Stored.__init__(self, **state)

    def _add_function(self, name: str, module: str) -> None:
        known = self._modules.setdefault(name, module)
        if known != module and ANY_MODULE not in (known, module):
            raise ConfigurationError(
                f"{known} and {module} both have a function {name}() for {self!r}, but a planned "
                "call knows only that name: rename one of the two"
            )

    def implement(self, *_args: Any, **_options: Any) -> NoReturn:
        """Stored keys have no blocks, so this raises `ConfigurationError`."""
        raise ConfigurationError(
            f"{self!r} needs no implement(), because its states are in the database: serve only "
            "its functions, and use the Stored itself as the mapping"
        )

    @cached_property
    def _codec(self) -> StateCodec:
        try:
            return StateCodec(self.state_type)
        except ConfigurationError as error:
            raise ConfigurationError(f"the state_type of {self.name!r}: {error}") from None

    # -- during a call ----------------------------------------------------------------------------

    def _draft_for(self, key: Key) -> Draft:
        draft = current_draft()
        if draft is None:
            raise RuntimeError(
                f"the states of {self.name!r} exist only during a call of one of its functions: "
                "pass the function to node.run(), and do not use them after it has returned"
            )
        if draft.key != key or draft.name != self.name:
            raise RuntimeError(
                f"a call for the key {describe_key(draft.key)} of {draft.name!r} has asked for the "
                f"key {describe_key(key)} of {self.name!r}, but a transaction has only one: read "
                "another key with node.run(), or change it with call_soon()"
            )
        return draft

    def _call_directly(
        self, label: str, function: Callable[..., Any], args: Any, kwargs: Any
    ) -> Any:
        """Run one of its functions as a part of the current transaction, if there is one."""
        call = partial(function, *args, **kwargs)
        if current_draft() is None:
            return call()
        if iscoroutinefunction(function):
            return _await_directly(label, call)
        with savepoint(label):
            result = call()
        return _await_directly(label, lambda: result) if iscoroutine(result) else result

    def __contains__(self, key: Key) -> bool:
        return self._draft_for(key).has_state

    def __getitem__(self, key: Key) -> State:
        state: State = self._draft_for(key).read()
        if state is ABSENT:
            raise KeyError(key)
        return state

    def __setitem__(self, key: Key, state: State) -> None:
        self._draft_for(key).write(state)

    def __delitem__(self, key: Key) -> None:
        if key not in self:
            raise KeyError(key)
        self._draft_for(key).delete()

    @overload
    def get(self, key: Key) -> State | None: ...
    @overload
    def get(self, key: Key, default: State) -> State: ...
    @overload
    def get[Default](self, key: Key, default: Default) -> State | Default: ...
    def get(self, key: Key, default: Any = None) -> Any:
        """Return the state of the call's key, or else ``default``, which is then not saved."""
        state = self._draft_for(key).read()
        return default if state is ABSENT else state

    def setdefault(self, key: Key, default: State) -> State:
        """Return the state of the call's key. If it has none, ``default`` becomes its state."""
        if key not in self:
            self[key] = default
        return self[key]

    # -- streams ----------------------------------------------------------------------------------

    @property
    def watch(self) -> RemoteFunction[[Key], AsyncIterator[State | None]]:
        """A stream of one key's saved state, or None, and then of the latest after each change.

            async with node.stream(auctions.watch, "lamp") as states: ...

        It never ends by itself, never goes back to an older state, and follows its key to another
        worker. A slow reader skips states. A worker has at most 10,000 watchers of one `Stored`;
        further ones get a `RemoteError`.
        """
        return self._streams[0]

    @property
    def scan(self) -> RemoteFunction[[], AsyncIterator[tuple[Key, State]]]:
        """A stream of every key that has a state, with that state, in no useful order.

        It reads the database in pages, so it is not a snapshot. Each key comes at most once.
        If a row cannot be converted, the stream fails after all the others.
        """
        return self._streams[1]

    @cached_property
    def _streams(self) -> tuple[RemoteFunction[..., Any], RemoteFunction[..., Any]]:
        def watch(key: Any) -> Any: ...
        def scan() -> Any: ...

        iterator: Any = AsyncIterator
        optional: Any = Optional
        pair: Any = tuple
        state: Any = self.state_type
        watch.__annotations__ = {"key": self.key_type, "return": iterator[optional[state]]}
        scan.__annotations__ = {"return": iterator[pair[self.key_type, state]]}
        return self._declare(watch, self), self._declare(scan, None)

    def _declare(
        self, function: Callable[..., Any], shards: Shards[Key] | None
    ) -> RemoteFunction[..., Any]:
        definition = Definition(
            function,
            f"{self.name}.{function.__name__}",
            raises=(),
            max_concurrent=None,
            in_process=False,
            style="elixir",
            source=Source("empty"),
            is_named=True,
            shards=shards,
            is_watch=shards is not None,
        )
        return RemoteFunction(definition)


async def _await_directly(label: str, call: Callable[[], Awaitable[Any]]) -> Any:
    with savepoint(label):
        return await call()
