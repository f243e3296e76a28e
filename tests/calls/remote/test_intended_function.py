"""A call reaches neither another module's function, nor a version with a renamed field."""

import pickle  # noqa: TID251 - only the tests' own pickles are loaded
import sys
from types import ModuleType

import pytest

from barnacle_trio import Atom, RemoteError, remote
from barnacle_trio._calls.remote.declaration import read_declaration
from barnacle_trio.cli._call import _any_call, declare
from barnacle_trio.etf import decode, encode
from tests.calls.remote.shop import read
from tests.calls.remote.test_versions import open_versions, tally

PRELUDE = """
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated, Literal, TypedDict
import trio
from annotated_types import MinLen
from pydantic import BaseModel
from barnacle_trio import remote
ran = []
"""


@pytest.fixture
def load(monkeypatch):
    """A function that creates a module, in which ``f`` counts its runs and returns ``result``."""

    def load(name, signature="(x) -> str", *, classes="", options="", result="__name__"):
        module = ModuleType(name)
        verb = "yield" if "AsyncIterator" in signature else "return"
        function = (
            f"@remote(max_concurrent=1, {options})\n"
            f"async def f{signature}:\n"
            f"    ran.append(1); await trio.sleep(1); {verb} {result}\n"
        )
        with monkeypatch.context() as patch:  # Dataclasses look for their module.
            patch.setitem(sys.modules, name, module)
            exec(f"{PRELUDE}{classes}\n{function}", vars(module))  # noqa: S102
            assert module.f._definition.declaration
        return module

    return load


def user(*fields, header="@dataclass\nclass User:"):
    return header + "\n    name: str" + "".join(f"\n    {field}: str = ''" for field in fields)


# -- modules --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [("carts", "users"), ("carts.tasks", "users.tasks"), ("carts", "shopping_carts")],
)
async def test_other_module_is_refused(autojump_clock, load, ours, theirs):
    worker = load(theirs)
    async with open_versions(worker.f) as (caller, _, _):
        with pytest.raises(RemoteError, match=rf"name=.* serves {theirs}.f.* has {ours}.f"):
            await caller.run(load(ours).f, 1)
    assert not worker.ran


@pytest.mark.parametrize(
    ("ours", "our_options", "theirs", "their_options"),
    [
        ("tasks", "", "app.tasks", ""),
        ("src.app.tasks", "", "app.tasks", ""),
        ("__main__", "", "shop", ""),
        ("shop", "", "__main__", ""),
        ("shop", "", "__mp_main__", ""),
        ("shop", "name='f'", "billing", ""),
        ("shop", "", "billing", "name='f'"),
    ],
)
async def test_matching_module_is_called(
    autojump_clock, load, ours, our_options, theirs, their_options
):
    async with open_versions(load(theirs, options=their_options).f) as (caller, _, _):
        assert await caller.run(load(ours, options=our_options).f, 1) == theirs


@pytest.mark.slow
async def test_each_module_gets_its_own_calls(autojump_clock, load, caplog):
    carts, users = load("carts"), load("users")
    async with open_versions(users.f, carts.f) as (caller, _, _):
        assert await tally(caller, carts.f, 1) == {"carts": 40}
        assert await tally(caller, users.f, 1) == {"users": 40}
        async with caller.run_many(carts.f, range(200)) as done:
            assert {job.result async for job in done} == {"carts"}
    assert not caplog.messages


async def test_stream_stays_in_its_module(autojump_clock, load):
    carts, users = (load(name, "() -> AsyncIterator[str]") for name in ("carts", "users"))
    async with open_versions(users.f, carts.f) as (caller, (other, _), _):
        for _ in range(4):
            assert await read(caller, carts.f) == ["carts"]
        with pytest.raises(RemoteError, match="different modules"):
            await read(caller, carts.f.options(node=other.name))
    assert not users.ran


async def test_batch_omits_the_call_of_another_module(autojump_clock, load):
    batches = []

    async def echo(values):
        batches.append(values)
        return values

    carts, users = load("carts"), load("users")
    async with open_versions(users.f.implement(echo, batch=8)) as (caller, _, _):
        with pytest.raises(RemoteError, match="different modules"):
            await caller.run(carts.f, "cart")
        assert await caller.run(users.f, "user") == "user"
    assert batches == [["user"]]


async def test_generic_signature_stays_in_its_module(autojump_clock, load):
    async with open_versions(load("users", "(*args, **kwargs)").f) as (caller, _, _):
        with pytest.raises(RemoteError, match="different modules"):
            await caller.run(load("carts").f, 1)


async def test_command_reaches_any_module(autojump_clock, load):
    async with open_versions(load("users").f) as (caller, _, _):
        assert await caller.run(declare(_any_call, "f"), "1") == b"users"


def copied(x):
    return x


def test_pickle_keeps_the_name():
    function = pickle.loads(pickle.dumps(remote(copied, name="f")))  # noqa: S301
    assert function._definition.declaration.is_named


# -- fields ---------------------------------------------------------------------------------------

WRAPPERS = """
@dataclass
class Team:
    members: dict[str, User]
    parent: "Team | None" = None
"""


@pytest.mark.parametrize("style", ["elixir", "gleam"])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        ("User", "User('a', 'b')"),
        ("User | None", "User('a', 'b')"),
        ("Annotated[list[User], MinLen(1)]", "[User('a', 'b')]"),
        ("tuple[int, Team]", "(1, Team({'a': User('a', 'b')}))"),
    ],
)
@pytest.mark.parametrize("signature", ["(x: {})", "(x) -> {}"])
async def test_renamed_field_needs_the_same_version(
    autojump_clock, load, signature, annotation, value, style
):
    signature = signature.format(annotation)
    result = value if "->" in signature else "None"
    old, new = (
        load("shop", signature, classes=classes, options=f"style={style!r}", result=result)
        for classes in (user("phone") + WRAPPERS, user("mobile") + WRAPPERS)
    )
    argument = 1 if "->" in signature else eval(value, vars(old))  # noqa: S307

    async with open_versions(new.f, old.f) as (caller, (other, _), _):
        async with caller.run_many(old.f, [argument] * 6) as done:
            assert [job.result async for job in done] == [eval(result, vars(old))] * 6  # noqa: S307
        with pytest.raises(RemoteError, match=r"'User.phone' where the worker has 'User.mobile'"):
            await caller.run(old.f.options(node=other.name), argument)
    assert not new.ran


async def test_renamed_field_in_a_streamed_model(autojump_clock, load):
    old, new = (
        load("shop", "() -> AsyncIterator[User]", classes=user(f, header="class User(BaseModel):"))
        for f in ("phone", "mobile")
    )
    async with open_versions(new.f) as (caller, _, _):
        with pytest.raises(RemoteError, match=r"User\.mobile"):
            await read(caller, old.f)
    assert not new.ran


async def test_reordered_gleam_fields_are_refused(autojump_clock, load):
    old, new = (
        load("shop", "(x: User)", classes=user(*fields), options="style='gleam'")
        for fields in (["phone", "fax"], ["fax", "phone"])
    )
    async with open_versions(new.f) as (caller, _, _):
        with pytest.raises(RemoteError, match=r"User\.fax"):
            await caller.run(old.f, old.User("a", "555"))


@pytest.mark.parametrize("style", ["elixir", "gleam"])
async def test_added_field_is_safe_in_both_directions(autojump_clock, load, style):
    versions = [
        load("shop", "(x: User) -> User", classes=classes, options=f"style={style!r}", result="x")
        for classes in (user("phone"), user("phone", "fax"))
    ]
    for ours, theirs in (versions, reversed(versions)):
        async with open_versions(theirs.f) as (caller, _, _):
            assert await caller.run(ours.f, ours.User("a", "555")) == ours.User("a", "555")


async def test_changes_in_different_records_are_no_rename(autojump_clock, load):
    def shapes(circle, square):
        return (
            f"@dataclass\nclass Circle:\n    kind: Literal['circle']\n    {circle}\n"
            f"@dataclass\nclass Square:\n    kind: Literal['square']\n    {square}\n"
        )

    old = load("shop", "(x: Circle | Square)", classes=shapes("color: str = ''", ""))
    new = load("shop", "(x: Square | Circle)", classes=shapes("", "label: str = ''"))
    async with open_versions(new.f) as (caller, _, _):
        assert await caller.run(old.f, old.Circle("circle")) == "shop"


async def test_renamed_field_in_a_renamed_member_of_a_union(autojump_clock, load):
    def payments(name, field):
        card = f"@dataclass\nclass {name}:\n    kind: Literal['card']\n    {field}: int = 0"
        classes = f"{card}\n@dataclass\nclass Cash:\n    kind: Literal['cash']"
        return load("shop", f"(x: {name} | Cash) -> str", classes=classes)

    old, new = payments("Card", "cents"), payments("CardPayment", "amount")
    async with open_versions(new.f) as (caller, _, _):
        with pytest.raises(RemoteError, match=r"Card\.cents"):
            await caller.run(old.f, old.Card("card", 500))
    assert not new.ran


async def test_renamed_field_in_records_that_share_a_name(autojump_clock, load):
    def boxes(field):
        first = f"@dataclass\nclass Box:\n    {field}: int = 0\nFirst = Box"
        classes = f"{first}\n@dataclass\nclass Box:\n    label: str = ''"
        return load("shop", "(x: tuple[First, Box]) -> str", classes=classes)

    old, new = boxes("cents"), boxes("amount")
    async with open_versions(new.f) as (caller, _, _):
        with pytest.raises(RemoteError, match=r"Box\.cents"):
            await caller.run(old.f, (old.First(500), old.Box()))
    assert not new.ran


async def test_renamed_parameter_does_not_end_up_in_kwargs(autojump_clock, load):
    old, new = (load("shop", f"(*, {name}=0, **options) -> str") for name in ("cents", "euros"))
    async with open_versions(new.f) as (caller, _, _):
        assert await caller.run(old.f, colour="red") == "shop"
        with pytest.raises(RemoteError, match="no parameter for the argument 'cents'"):
            await caller.run(old.f, cents=500)


async def test_renamed_field_of_an_omitted_argument_does_not_matter(autojump_clock, load):
    old, new = (load("shop", "(x: User = None)", classes=user(f)) for f in ("phone", "mobile"))
    async with open_versions(new.f) as (caller, _, _):
        assert await caller.run(old.f) == "shop"
        with pytest.raises(RemoteError, match=r"User\.mobile"):
            await caller.run(old.f, x=old.User("a"))


async def test_large_declaration_keeps_its_outer_records(autojump_clock, load):
    huge = user(*(f"field_{n}" for n in range(1200)), header="@dataclass\nclass Huge:")
    old, new = (
        load("shop", "(x: User)", classes=f"{huge}\n{user(field)}\n    huge: Huge = None")
        for field in ("phone", "mobile")
    )
    assert [layout.name for layout in old.f._definition.declaration.layouts] == ["User"]
    async with open_versions(new.f, old.f) as (caller, _, _):
        assert await tally(caller, old.f, old.User("a"), count=4) == {"shop": 4}
    assert not new.ran


def test_malformed_layouts_are_not_read(load):
    declaration = load("shop", "(x: User)", classes=user("phone")).f._definition.declaration
    assert read_declaration(declaration.term) == declaration
    for records in (7, [("x", [-1])], [("x", ["0"])], [(1, [0])]):
        forged = decode(declaration.term) | {Atom("records"): records}
        assert read_declaration(encode(forged)) is None
