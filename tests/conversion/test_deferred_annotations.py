"""An annotation means the same whenever Python evaluates it, or raises `ConfigurationError`."""

import gc
import sys
from datetime import date
from textwrap import dedent
from uuid import UUID

import pytest

from barnacle_trio import ConfigurationError, RemoteError
from barnacle_trio.testing import open_client
from tests.calls.remote.shop import open_cluster, read
from tests.conversion.modules import both_spellings, open_module
from tests.conversion.values import annotation_error, assert_arrives, dump_error
from tests.support.platforms import needs_python_3_15

DAY, ID = date(2030, 1, 2), UUID(int=7)

RECORDS = {
    "dataclass": "@dataclass\nclass A:",
    "slots": "@dataclass(slots=True)\nclass A:",
    "attrs": "@attrs.define\nclass A:",
    "attrs without slots": "@attrs.define(slots=False)\nclass A:",
    "NamedTuple": "class A(NamedTuple):",
}
BODIES = {
    "default": "date: date = date(2000, 1, 1)",
    "None": "date: date | None = None",
    "Optional": "date: Optional[date] = None",
    "quoted": "date: Optional['date'] = None",
    "module": "datetime: datetime.date = None",
    "other field": "due: date; date: int = 0",
    "property": "due: date; date = property(lambda self: self.due)",
    "method": "due: date | dict[str, int]; dict = lambda self: {}",
    "lambda": "date: Annotated[date, AfterValidator(lambda day: day)] = None",
    "beside a missing name": "date: Optional[date] = None; x: ClassVar[Missing]",
}


@both_spellings
@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
@pytest.mark.parametrize("record", RECORDS.values(), ids=RECORDS)
def test_attribute_does_not_hide_a_type(record, body, quoted):
    if "NamedTuple" in record:
        body = body.partition("; x: ClassVar")[0]  # It has no class variables.
    with open_module(f"import datetime\n{record}\n    {body}", quoted=quoted) as module:
        assert_arrives(module.A(DAY), module.A)
        assert "expected date" in dump_error(module.A(ID), module.A)


@both_spellings
@pytest.mark.parametrize(
    "source",
    [
        "@dataclass\nclass A:\n    date: date = field(default_factory=date.today)",
        "@dataclass(slots=True)\nclass A:\n    date: Optional[date] = field(default=None)",
        "@attrs.define(slots=False)\nclass A:\n    date: date = attrs.field()",
        "@dataclass\nclass A:\n    __slots__ = ['date']\n    date: date",
        "@dataclass\nclass B:\n    date: date = field()\n@dataclass\nclass A(B): pass",
        "@dataclass\nclass A:\n    type Day = date\n    date: Day = None",
    ],
    ids=["field", "field with slots", "attrs", "slot", "inherited", "alias in the class"],
)
def test_field_object_does_not_hide_a_type(source, quoted):
    with open_module(source, quoted=quoted) as module:
        assert_arrives(module.A(DAY), module.A)


@both_spellings
def test_nested_classes_and_constants_stay_visible(quoted):
    source = """
        Item = int
        LIMIT = 100

        @dataclass
        class A:
            @dataclass
            class Item:
                id: UUID

            LIMIT = 1
            MINIMUM = None
            items: Annotated[list[Item], Field(min_length=MINIMUM, max_length=LIMIT)]

            def list(self): ...
    """
    with open_module(source, quoted=quoted) as module:
        item = module.A.Item(ID)
        assert_arrives(module.A([item]), module.A)
        assert "at most 1" in dump_error(module.A([item, item]), module.A)


@pytest.mark.parametrize("record", [RECORDS["slots"], RECORDS["attrs"]], ids=["dataclass", "attrs"])
def test_class_with_slots_outlives_the_class_that_it_replaces(record):
    body = """
        LIMIT = 1
        days: Annotated[list[date], Field(max_length=LIMIT)]
        date = property(lambda self: self.days[0])
    """
    with open_module(record + body.rstrip()) as module:
        gc.collect()
        assert_arrives(module.A([DAY]), module.A)
        assert "at most 1" in dump_error(module.A([DAY, DAY]), module.A)


def test_annotation_that_a_decorator_adds_is_kept():
    source = """
        def with_id(cls):
            cls.__annotations__["id"] = UUID
            return cls

        @dataclass
        @with_id
        class A:
            date: date
    """
    with open_module(source) as module:
        assert_arrives(module.A(DAY, ID), module.A)


def test_class_in_a_function_sees_local_names_and_itself():
    source = """
        Node = int

        def define():
            Key = UUID

            @dataclass
            class Node:
                children: dict[Key, "Node"]

                def dict(self): ...

            return Node
    """
    with open_module(source) as module:
        node = module.define()
        assert_arrives(node({ID: node({})}), node)


@both_spellings
async def test_attribute_does_not_hide_a_type_from_a_static_method(quoted):
    source = """
        class Calendar:
            @staticmethod
            @remote
            async def list(day: date) -> list[date]:
                return [day]
    """
    with open_module(source, quoted=quoted) as module:
        async with open_cluster(module.Calendar.list) as (caller, _):
            assert await caller.run(module.Calendar.list, DAY) == [DAY]


UNRESOLVED = {
    "field": "@dataclass\nclass A:\n    x: list[Missing]",
    "field of the same name": "@dataclass\nclass A:\n    Missing: Optional[Missing] = None",
    "constraint": "@dataclass\nclass A:\n    x: Annotated[int, Missing(0)]",
    "value of a Literal": "@dataclass\nclass A:\n    x: Literal[Missing.RED]",
    "argument of a base": "@dataclass\nclass B[T]:\n    x: T\nclass A(B['Missing']): pass",
    "key": "class A(TypedDict):\n    x: Missing",
    "alias": "type A = list[Missing]",
    "attribute in an alias": "type A = list[typing.Missing]",
    "alias in a Literal": "type B = Missing\nA = Literal[B]",
    "bound": "type A[T: Missing] = list[T]",
    "constraints": "type A[T: (int, Missing)] = list[T]",
    "default": "type A[T = Missing] = list[T]",
}


@both_spellings
@pytest.mark.parametrize("source", UNRESOLVED.values(), ids=UNRESOLVED)
def test_missing_name_is_reported(source, quoted):
    with open_module(source, quoted=quoted) as module:
        message = annotation_error(module.A)
    assert "cannot evaluate the annotations" in message
    assert "'Missing'" in message


@both_spellings
@pytest.mark.parametrize("signature", ["[T: Missing](x: T)", "(x: Missing)", "() -> Result"])
async def test_function_with_a_missing_name_is_refused(signature, quoted):
    source = f"type Result = Iterator[Missing]\n@remote\nasync def f{signature}: pass"
    with open_module(source, quoted=quoted) as module:
        async with open_cluster(workers=()) as (node,):
            with pytest.raises(ConfigurationError, match=r"^f\(\): .*'Missing'.*TYPE_CHECKING"):
                await node.serve(module.f)


# -- streams --------------------------------------------------------------------------------------


@both_spellings
async def test_aliases_declare_and_implement_a_stream(quoted):
    source = """
        type Stream[T = UUID] = AsyncIterator[T]
        type Ids = Stream

        @remote
        def ids() -> Ids: ...

        async def generate():
            yield UUID(int=7)

        def start(context: Missing = None) -> Ids:
            return generate()
    """
    with open_module(source, quoted=quoted) as module:
        async with open_cluster(module.ids.implement(module.start)) as (caller, _):
            assert await read(caller, module.ids) == [ID]


async def test_alias_of_iterable_is_a_stream_only_for_a_generator():
    source = """
        type Ids = Iterable[UUID]

        @remote
        async def generate() -> Ids:
            yield UUID(int=7)

        @remote
        async def collect() -> Ids:
            return [UUID(int=7)]
    """
    with open_module(source) as module:
        async with open_cluster(module.generate, module.collect) as (caller, _):
            assert await read(caller, module.generate) == [ID]
            assert await caller.run(module.collect) == [ID]


async def test_alias_of_itself_is_refused_as_a_result():
    with open_module("type A = A\n@remote\nasync def f() -> A: pass") as module:
        async with open_cluster(workers=()) as (node,):
            with pytest.raises(ConfigurationError, match="infinitely recursive"):
                await node.serve(module.f)


# -- listed exceptions ----------------------------------------------------------------------------

EXCEPTIONS = {
    "missing name in the constructor": """
        class Failed(Exception):
            def __init__(self, id: UUID, response: Missing | None = None):
                self.id = id
    """,
    "missing name in the class": """
        class Failed(Exception):
            id: UUID
            response: Missing
            def __init__(self, id):
                self.id = id
    """,
    "missing name only in the class": """
        class Failed(Exception):
            id: Missing
            def __init__(self, id: UUID):
                self.id = id
    """,
    "plain value with a missing name": """
        class Failed(Exception):
            def __init__(self, id: UUID, tags: Missing[str] = ("a", b"b")):
                self.id, self.tags = id, tags
    """,
    "None for any annotation": """
        class Failed(Exception):
            def __init__(self, id: UUID, code: int = None, cause: Exception | None = None):
                self.id, self.code, self.cause = id, code, cause
    """,
    "property named like a type": """
        class Failed(Exception):
            def __init__(self, id: UUID):
                self.id = id
            UUID = property(lambda self: self.id)
    """,
    "alias in the class": """
        class Failed(Exception):
            type Id = UUID
            def __init__(self, id: Id):
                self.id = id
    """,
    "type argument": """
        class NotFound[K](Exception):
            def __init__(self, id: K):
                self.id = id
        class Failed(NotFound[UUID]):
            pass
    """,
    "violated constraint": """
        class Failed(Exception):
            def __init__(self, id: UUID, size: Annotated[int, Field(gt=0)] = 0):
                self.id, self.size = id, size
    """,
}
FAIL = """
@remote(raises=Failed)
async def fail(id: UUID) -> None:
    raise Failed(id)
"""


@both_spellings
@pytest.mark.parametrize("source", EXCEPTIONS.values(), ids=EXCEPTIONS)
async def test_exception_keeps_its_attributes(source, quoted):
    with open_module(dedent(source) + FAIL, quoted=quoted) as module:
        async with open_cluster(module.fail) as (caller, _):
            with pytest.raises(module.Failed) as raised:
                await caller.run(module.fail, ID)
    assert vars(module.Failed(ID)).items() <= vars(raised.value).items()


@both_spellings
async def test_attribute_that_needs_its_annotation_reports_the_missing_name(quoted):
    source = "class Failed(Exception):\n    def __init__(self, id: Missing): self.id = id"
    with open_module(source + FAIL, quoted=quoted) as module:
        async with open_cluster(module.fail) as (caller, _):
            with pytest.raises(RemoteError, match=r"instead of Failed: id: .*'Missing'"):
                await caller.run(module.fail, ID)


# -- lazy imports ---------------------------------------------------------------------------------

LAZY_USES = {
    "parameter": "@remote\ndef f(x: Key) -> Key: return x\nV = ID",
    "alias": "type A = list[Key]\nV = [ID]",
    "quoted": "type A = list['Key']\nV = [ID]",
    "module": "type A = list['keys.Key']\nV = [ID]",
    "default": "type A[T = Key] = list[T]\nV = [ID]",
    "field": "@dataclass\nclass A:\n    key: Key\nV = A(ID)",
    "field of the same name": "@dataclass\nclass A:\n    Key: Key = field()\nV = A(ID)",
    "key": "class A(TypedDict):\n    key: list[Key]\nV = {'key': [ID]}",
}


def lazy_program(use):
    echo = "" if "def f" in use else "\n@remote\ndef f(x: A) -> A: return x"
    return f"lazy import keys\nlazy from keys import Key\nID = UUID(int=7)\n{use}{echo}"


@pytest.fixture
def keys_file(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path / "keys.py"
    sys.modules.pop("keys", None)


@needs_python_3_15("lazy imports")
@both_spellings
@pytest.mark.parametrize("use", LAZY_USES.values(), ids=LAZY_USES)
def test_lazily_imported_type(use, quoted, keys_file):
    keys_file.write_text("from uuid import UUID as Key")
    with open_module(lazy_program(use), quoted=quoted) as module, open_client(module.f) as client:
        assert client.run(module.f, module.V) == module.V


@needs_python_3_15("lazy imports")
@both_spellings
@pytest.mark.parametrize("use", LAZY_USES.values(), ids=LAZY_USES)
@pytest.mark.parametrize("failure", ["import not_installed", "raise OSError('not_installed')"])
async def test_failing_lazy_import_is_reported(use, failure, quoted, keys_file):
    keys_file.write_text(failure)
    with open_module(lazy_program(use), quoted=quoted) as module:
        async with open_cluster(workers=()) as (node,):
            with pytest.raises(ConfigurationError, match=r"cannot evaluate .*not_installed"):
                await node.serve(module.f)


@needs_python_3_15("lazy imports")
@both_spellings
async def test_lazy_imports_in_a_listed_exception(quoted, keys_file):
    keys_file.write_text("from uuid import UUID as Key")
    source = """
        lazy from keys import Key
        lazy from not_installed import Response

        class Failed(Exception):
            def __init__(self, id: Key, response: Response | None = None):
                self.id = id
    """
    with open_module(dedent(source) + FAIL, quoted=quoted) as module:
        async with open_cluster(module.fail) as (caller, _):
            with pytest.raises(module.Failed) as raised:
                await caller.run(module.fail, ID)
    assert raised.value.id == ID
