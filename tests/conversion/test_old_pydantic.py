"""Whatever needs pydantic refuses a version before 2.12, and names the remedy."""

from dataclasses import dataclass, make_dataclass
from typing import Annotated

import pydantic
import pytest
from annotated_types import Gt

from barnacle_trio import ConfigurationError, from_term, remote
from tests.conversion.values import annotation_error

ADVICE = "needs pydantic 2.12 or later, got 2.11.10: upgrade it"


@pytest.fixture(autouse=True)
def old_version(monkeypatch):
    monkeypatch.setattr(pydantic, "VERSION", "2.11.10")


@dataclass
class Validated:
    count: int

    @pydantic.field_validator("count")
    @classmethod
    def check(cls, count):
        return count


ANNOTATIONS = {
    "model": pydantic.create_model("Model"),
    "pydantic dataclass": pydantic.dataclasses.dataclass(make_dataclass("Row", [("count", int)])),
    "validator": Validated,
    "field of a dataclass": make_dataclass("Row", [("count", int, pydantic.Field(5))]),
    "constraint": Annotated[int, Gt(2011)],  # Another test's constraint could be in the cache.
}


@pytest.mark.parametrize("kind", ANNOTATIONS)
def test_annotation_is_refused(kind):
    assert ADVICE in annotation_error(ANNOTATIONS[kind])


def test_field_as_default_of_a_parameter_is_refused():
    def double(count: int = pydantic.Field(5)) -> int:
        return 2 * count

    with pytest.raises(ConfigurationError, match=ADVICE):
        remote(double)()


def test_other_annotations_still_work():
    assert from_term({b"count": 1}, make_dataclass("Row", [("count", int)])).count == 1
