"""A function that is only declared, or is called directly, cannot succeed by mistake."""

import functools
import importlib.util
from collections.abc import AsyncIterator

import pytest
from pydantic import Field

from barnacle_trio import ConfigurationError, RemoteError, remote
from tests.calls.remote.shop import open_cluster, read


@remote
def put(key: str) -> None: ...


@remote
async def put_async(key: str) -> None: ...


@remote
def put_documented(key: str) -> None:
    """Store the key."""


@remote(in_process=True)
def put_in_process(key: str) -> None: ...


@remote
def ping(key: str) -> None:
    pass


def supplying(function):
    return functools.wraps(function)(lambda: function.__doc__)


def admins_only(function):
    @functools.wraps(function)
    def wrapper(user):
        if user != "admin":
            raise PermissionError(user)
        return function(user)

    return wrapper


def import_file(path):
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize(
    "function",
    [
        put,
        put_async,
        put_documented,
        pytest.param(put_in_process, marks=pytest.mark.slow),
        pytest.param(put.implement(put, max_concurrent=2), id="with options"),
        pytest.param(ping.implement(put), id="as implementation"),
    ],
    ids=repr,
)
async def test_call_of_an_empty_body_fails(function):
    with pytest.raises(NotImplementedError, match=r"only declared: call it with node\.run"):
        function("a")
    async with open_cluster(function) as (caller, _):
        with pytest.raises(RemoteError, match=r"only declared.*put\w*\.implement"):
            await caller.run(function, "a")


async def test_stream_with_an_empty_body_fails():
    @remote
    async def keys() -> AsyncIterator[str]:
        """List the keys.

A line without indentation must not hide that the body is empty.
        """  # fmt: skip

    async with open_cluster(keys) as (caller, _):
        with pytest.raises(RemoteError, match="only declared"):
            await read(caller, keys)


async def test_function_that_is_meant_to_do_nothing_succeeds():
    implemented = put.implement(lambda key: None)
    async with open_cluster(ping, implemented) as (caller, _):
        assert await caller.run(ping, "a") is None
        assert await caller.run(put, "a") is None


def test_decorator_can_supply_the_body():
    @remote
    @supplying
    def count() -> str:
        """SELECT count(*)"""

    assert count() == "SELECT count(*)"


def test_function_without_a_source_is_not_refused():
    namespace = {}
    exec("def put(): ...", namespace)  # noqa: S102
    assert remote(namespace["put"])() is None


def test_later_change_of_the_file_has_no_effect(tmp_path):
    path = tmp_path / "billing.py"
    header = "from barnacle_trio import remote\n@remote\n"
    path.write_text(header + "def total(): return 42\n")
    real = import_file(path)
    path.write_text(header + "def total(): ...\n")
    declared = import_file(path)

    assert real.total() == 42
    with pytest.raises(NotImplementedError):
        declared.total()


def test_implement_refuses_to_skip_the_decorator_of_a_declaration():
    @remote
    @admins_only
    def dots(user: str) -> int: ...

    @remote
    @admins_only
    def documented(user: str) -> int:
        """Return a salary."""

    @remote
    @admins_only
    def raising(user: str) -> int:
        """Return a salary."""
        raise NotImplementedError("see the worker")

    for function in (dots, documented, raising):
        with pytest.raises(ConfigurationError, match="move the decorator to the function that"):
            function.implement(len)


def test_fake_replaces_the_decorators_of_a_function_with_a_body():
    @remote
    @admins_only
    def salary(user: str) -> int:
        return 42

    assert salary.implement(len)("guest") == 5


def test_direct_call_gets_the_declared_defaults():
    @remote
    def purge(table: str, dry_run: bool = True) -> bool: ...

    implemented = purge.implement(lambda name, dry_run=False: dry_run)
    assert implemented(table="users") is True
    assert implemented("users", dry_run=False) is False


def test_direct_call_never_gets_a_field_object():
    @remote
    def page(size: int = Field(le=100), start: int = Field(0)) -> list[int]:
        return [size, start]

    assert page(5) == [5, 0]
    with pytest.raises(TypeError, match="missing the argument 'size'"):
        page(start=1)
