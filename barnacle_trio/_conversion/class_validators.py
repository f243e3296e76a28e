"""Validators such as ``@field_validator`` on a class that is not pydantic's own.

The constructor of a plain dataclass or a `TypedDict` ignores them, but pydantic runs them when it
creates a value of that class. So the receiver lets pydantic create the value.
"""

from collections.abc import Callable
from functools import partial
from types import get_original_bases
from typing import Any

from barnacle_trio._base.errors import ConfigurationError
from .hints import class_of, imported_class, is_typed_dict, name_of
from .pydantic_classes import is_pydantic_dataclass, require_supported_version

_VALIDATOR_GROUPS = ("field_validators", "model_validators", "validators", "root_validators")


def find_validator(cls: Any) -> str | None:
    """Return the name of a validator that a class defines or inherits, or None if it has none."""
    if is_pydantic_dataclass(cls):  # Its validators have been replaced by plain methods.
        groups = (getattr(cls.__pydantic_decorators__, group) for group in _VALIDATOR_GROUPS)
        return next((name for group in groups for name in group), None)

    for name, member in vars(cls).items():
        is_from_pydantic = str(type(member).__module__).startswith("pydantic.")
        if is_from_pydantic and "Validator" in type(getattr(member, "decorator_info", 0)).__name__:
            return str(name)

    bases = get_original_bases(cls) if is_typed_dict(cls) else cls.__bases__
    classes = (class_of(base) for base in bases if isinstance(class_of(base), type))
    return next(filter(None, map(find_validator, classes)), None)


def refuse_validators(cls: type, reason: str) -> None:
    """Raise `ConfigurationError` if a class has a validator, which for ``reason`` cannot run."""
    if (name := find_validator(cls)) is not None:
        raise ConfigurationError(
            f"the validator {cls.__name__}.{name} cannot run, because {reason}: use a "
            "pydantic model, or make the check in the constructor"
        )


def validating_constructor(annotation: Any) -> Callable[[dict[str, Any]], Any]:
    """Return a function with which pydantic creates a record from a dict of field values.

    Raises:
      ConfigurationError: pydantic does not support the class.
    """
    require_supported_version(f"the validator of {name_of(annotation)}")
    from pydantic import ConfigDict, TypeAdapter

    # Pydantic accepts a configuration only for a type around the class, which then inherits it.
    config = ConfigDict(arbitrary_types_allowed=True)
    try:
        adapter: Any = TypeAdapter(annotation | None, config=config)
        adapter.rebuild(raise_errors=True)
    except Exception as error:
        problem = str(error).partition("\n")[0]
        raise ConfigurationError(
            f"pydantic cannot run the validators of {name_of(annotation)} ({problem}): correct the "
            "class, or make their checks in its constructor"
        ) from None
    validator = imported_class("pydantic_core", "SchemaValidator")(_with_lists(adapter.core_schema))
    # A strict class would accept only an instance, and no dict.
    return partial(validator.validate_python, strict=False, by_name=True, by_alias=False)


def _with_lists(schema: Any) -> Any:
    """Copy a core schema, so that an `Iterable` stays a list instead of becoming an iterator."""
    if type(schema) in (list, tuple):
        return type(schema)(map(_with_lists, schema))
    if type(schema) is not dict:
        return schema

    copy = {key: _with_lists(item) for key, item in schema.items()}
    match schema:
        case {"type": "generator"}:
            copy["type"] = "list"
        case {"type": "default", "default": default}:  # It is the user's value, not a schema.
            copy["default"] = default
    return copy
