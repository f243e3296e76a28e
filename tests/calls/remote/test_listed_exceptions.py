"""Exceptions in `raises` arrive intact, also those of Django, Werkzeug and pydantic."""

import os
import pickle  # noqa: TID251 - only the tests' own pickles are loaded
import subprocess
import traceback
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import ClassVar

import pydantic
import pytest
import trio
from pydantic_core import PydanticCustomError

from barnacle_trio import ConfigurationError, ConversionError, RemoteError, remote
from barnacle_trio._calls.remote.protocol import ARGS, KWARGS
from tests.calls.remote.shop import ONE, nap, open_cluster, read


def import_or_skip(module):
    return pytest.importorskip(module, reason="it needs the extra dev (pip install '.[dev]')")


def thrower(error, raises):
    @remote(raises=raises)
    async def throw() -> None:
        raise error

    return throw


async def send(error, raises, caller_raises=None):
    """Return what the caller gets if a function raises ``error``."""
    async with open_cluster(thrower(error, raises)) as (caller, _):
        try:
            await caller.run(thrower(None, caller_raises or raises))
        except Exception as arrived:
            return arrived
    pytest.fail("the call has not raised")


def raised_by(function, *args, **kwargs):
    try:
        function(*args, **kwargs)
    except Exception as error:
        return error
    pytest.fail("the function has not raised")


def notes(error):
    return "\n".join(error.__notes__)


@pytest.mark.parametrize(
    ("error", "fields"),
    [
        (raised_by(Path("no-such-file").read_text), ("errno", "strerror", "filename")),
        (raised_by(os.rename, "no-such-file", b"b"), ("filename", "filename2")),
        (raised_by(__import__, "no_such_module"), ("name", "msg")),
        (raised_by(getattr, trio.Lock(), "colour"), ("name",)),
        (raised_by(compile, "1 +", "sum.py", "eval"), ("filename", "lineno", "text")),
        (raised_by(b"\xff".decode), ("object", "start", "reason")),
    ],
)
async def test_builtin_exception_keeps_its_fields(error, fields):
    arrived = await send(error, type(error))
    assert (type(arrived), str(arrived), arrived.args) == (type(error), str(error), error.args)
    for field in fields:
        assert getattr(arrived, field) == getattr(error, field) is not None


class ApiError(Exception):
    status = 500
    retry: ClassVar[bool] = False
    lock = None

    @property
    def summary(self):
        return f"status {self.status}"


class Teapot(ApiError):
    status = HTTPStatus.IM_A_TEAPOT
    retry = True
    lock = trio.Lock()  # It cannot be sent.
    summary = "short and stout"
    secret = "not an attribute of the listed class"


async def test_attributes_that_a_subclass_overrides():
    arrived = await send(Teapot("tea"), ApiError)
    assert (type(arrived), str(arrived)) == (ApiError, "tea")
    assert (arrived.status, arrived.retry, arrived.summary) == (418, True, "status 418")
    assert arrived.lock is None
    assert not hasattr(arrived, "secret")


@pytest.mark.parametrize("status", [403, 404, 405, 429])
async def test_werkzeug_status(status):
    exceptions = import_or_skip("werkzeug.exceptions")
    error = raised_by(exceptions.abort, status)
    arrived = await send(error, exceptions.HTTPException)
    assert (type(arrived), str(arrived)) == (exceptions.HTTPException, str(error))
    assert arrived.get_response().status_code == status


@pytest.mark.parametrize(
    ("error", "listed"),
    [
        (subprocess.CalledProcessError(3, "make"), subprocess.SubprocessError),
        (raised_by(b"\xff".decode), ValueError),
        (FileNotFoundError(2, "No such file", "a.txt"), Exception),
    ],
)
async def test_subclass_keeps_its_message_and_arguments(error, listed):
    arrived = await send(error, listed)
    for copy in (arrived, pickle.loads(pickle.dumps(arrived)), await send(arrived, listed)):  # noqa: S301
        assert isinstance(copy, listed)
        assert (type(copy).__name__, str(copy)) == (listed.__name__, str(error))
        assert copy.args == error.args


@dataclass(frozen=True)
class Declined(Exception):
    card: str


class Registered(Exception):
    by_name: ClassVar = {}

    def __init_subclass__(cls):
        cls.by_name[cls.__name__] = cls


class Refused(Registered):
    pass


@pytest.mark.parametrize("listed", [Declined, Refused])
async def test_class_with_equality_or_a_registry_arrives_as_itself(listed):
    class Expired(listed):
        def __str__(self):
            return "the card has expired"

    arrived = await send(Expired("4242"), listed)
    assert type(arrived) is listed
    assert arrived.args == ("4242",)
    assert notes(arrived) == "the card has expired"
    assert Registered.by_name["Refused"] is Refused


async def test_class_with_a_registry_and_no_arguments_shows_the_message():
    class QuotaError(Refused):
        def __str__(self):
            return "quota used up"

    arrived = await send(QuotaError(), Refused)
    assert (type(arrived), str(arrived)) == (Refused, "quota used up")
    assert notes(arrived) == "quota used up"
    assert Registered.by_name["Refused"] is Refused


class Gone(Registered):
    def __init__(self):
        super().__init__()


async def test_class_with_a_registry_and_no_parameters_can_be_pickled():
    class Deleted(Gone):
        def __str__(self):
            return "it is gone"

    copy = pickle.loads(pickle.dumps(await send(Deleted(), Gone)))  # noqa: S301
    assert (type(copy), notes(copy)) == (Gone, "it is gone")


class Account(pydantic.BaseModel):
    age: int = pydantic.Field(gt=0)
    tags: list[int] = []
    name: str = ""
    plan: str = ""

    @pydantic.field_validator("name")
    @classmethod
    def check_name(cls, _name):
        raise ValueError("taken")

    @pydantic.field_validator("plan")
    @classmethod
    def check_plan(cls, plan):
        raise PydanticCustomError("no_plan", "there is no plan {plan}", {"plan": plan})


async def test_pydantic_error_as_value_error():
    error = raised_by(Account, age="x")
    arrived = await send(error, ValueError)
    assert (type(arrived), str(arrived)) == (ValueError, str(error))


async def test_pydantic_error_as_itself():
    error = raised_by(Account, age=-1, tags=[1, "x"], name="Ann", plan="B")
    arrived = await send(error, pydantic.ValidationError)
    assert type(arrived) is pydantic.ValidationError
    assert (str(arrived), arrived.json()) == (str(error), error.json())

    arrived = await send(raised_by(Account, age=trio.Lock()), pydantic.ValidationError)
    assert [(inner["type"], inner["loc"]) for inner in arrived.errors()] == [("int_type", ("age",))]


async def test_pydantic_error_keeps_inputs_hidden():
    class Login(pydantic.BaseModel, hide_input_in_errors=True):
        pin: int

    error = raised_by(Login, pin="hunter2")
    arrived = await send(error, pydantic.ValidationError)
    assert str(arrived) == str(error)
    assert "hunter2" not in arrived.json()


@pytest.fixture
def django_models():
    django = import_or_skip("django")
    from django.conf import settings

    if not settings.configured:
        settings.configure()
        django.setup()

    from django.apps.registry import Apps
    from django.db import models

    class Customer(models.Model):
        email = models.EmailField(max_length=8)

        class Meta:
            apps = Apps()
            app_label = "shop"

    class Invoice(models.Model):
        class Meta:
            apps = Apps()
            app_label = "shop"

    return Customer, Invoice


async def test_django_models_have_their_own_does_not_exist(django_models):
    both = customer, invoice = [model.DoesNotExist for model in django_models]
    for cls in both:
        assert type(await send(cls("gone"), both)) is cls
        assert type(await send(cls("gone"), cls, caller_raises=both)) is cls
        assert type(await send(cls("gone"), both, caller_raises=cls)) is cls

    arrived = await send(invoice("gone"), both, caller_raises=customer)
    assert type(arrived) is RemoteError
    assert "the caller does not" in notes(arrived)


def test_classes_that_cannot_be_told_apart_are_refused():
    with pytest.raises(ConfigurationError, match="must differ in their names or modules"):
        remote(raises=[type("Same", (Exception,), {}) for _ in range(2)])


async def test_django_validation_errors(django_models):
    from django.core.exceptions import ValidationError

    customer = django_models[0](email="100% not an address")
    both = (ValidationError, pydantic.ValidationError)
    for error in [
        ValidationError("too short"),
        ValidationError(["one", ValidationError("two", code="second")]),
        ValidationError("%(who)s is 100%% %(what)s", params={"who": customer, "what": "late"}),
    ]:
        arrived = await send(error, both)
        assert (type(arrived), arrived.messages) == (ValidationError, error.messages)
        assert [e.code for e in arrived.error_list] == [e.code for e in error.error_list]

    error = ValidationError("over %(limit)d", code="max", params={"limit": 3})
    assert await send(error, both) == error

    error = raised_by(customer.clean_fields)
    arrived = await send(error, both)
    assert arrived.message_dict == error.message_dict
    assert [inner.code for inner in arrived.error_dict["email"]] == ["invalid", "max_length"]
    assert arrived.error_dict["email"][1].params["limit_value"] == 8


async def test_caller_learns_why_an_exception_cannot_be_sent(caplog):
    error = ApiError()
    error.connection = trio.Lock()
    arrived = await send(error, ApiError)

    assert type(arrived) is RemoteError
    for text in (notes(arrived), caplog.text):
        assert "Callers get RemoteError instead of ApiError: connection: " in text


async def test_own_conversion_errors_are_not_listed_exceptions(caplog):
    listing = remote(raises=(ValueError, TypeError))

    @listing
    def parse(text: str) -> int:
        int(text)

    @listing
    def plain_items() -> Iterator[int]:
        yield "x"

    @listing
    async def async_items() -> AsyncIterator[int]:
        yield "x"

    @remote(name="parse", raises=(ValueError, TypeError))
    def other_version(text=None, base=None): ...

    async with open_cluster(parse, plain_items, async_items) as (caller, _):
        with pytest.raises(RemoteError, match=r"parse\(\): result: expected int"):
            await caller.run(parse, "7")
        assert "parse(): result: expected int" in caplog.text

        with pytest.raises(RemoteError, match=r"parse\(\): text: expected str"):
            await caller.run(other_version, 7)
        with pytest.raises(RemoteError, match="base"):
            await caller.run(other_version, "7", base=2)
        for items in (plain_items, async_items):
            with pytest.raises(RemoteError, match="item: expected int"):
                await read(caller, items)
        with pytest.raises(ValueError, match="invalid literal"):
            await caller.run(parse, "x")


async def test_conversion_error_within_the_function_is_a_listed_exception():
    @remote(raises=ConversionError)
    async def forward() -> None:
        await worker.run(nap, "soon")

    async with open_cluster(forward) as (caller, worker):
        with pytest.raises(ConversionError, match=r"nap\(\): seconds"):
            await caller.run(forward)


@dataclass
class Pin:
    digits: str

    def __post_init__(self):
        int(self.digits)


async def test_invalid_request_shows_no_values(caplog):
    @remote
    async def log_in(pin: Pin) -> None: ...

    secret = "hunter" + "2"  # Tracebacks show source lines.
    async with open_cluster(log_in) as (caller, _):
        errors = []
        for request in ([secret], {ARGS: secret}, {KWARGS: [secret]}):
            with pytest.raises(RemoteError, match="expected a map") as caught:
                await caller.run_job("remote:log_in", request)
            errors.append(caught.value)
        with pytest.raises(RemoteError, match=r"log_in\(\): pin") as caught:
            await caller.rpc(ONE, "python", "log_in", {"digits": secret})

    shown = [
        line for error in (*errors, caught.value) for line in traceback.format_exception(error)
    ]
    assert secret not in "".join(shown) + caplog.text
