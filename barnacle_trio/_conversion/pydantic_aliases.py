"""Creates the pydantic models that may need to be given their fields by alias.

Fields travel by name, and pydantic is told so with ``by_name``. But it forgets that argument when
it calls a model's own ``__init__``, and before 2.14 also in a wrap validator. It then looks only
for the aliases, and would silently use the defaults.

Some models translate the names themselves, and only running them shows that. So every model gets
the names first, and the aliases only if a field did not arrive.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from barnacle_trio._util.callables import signature_of


class AliasConstructor:
    """Creates a model from a dict of field values, and retries with aliases if names do not work.

    Args:
      model: the model's class.
      validate: creates an instance from the inputs of its constructor.
      paths: for each field, the keys of its alias, or its name if it has no alias.
    """

    def __init__(
        self, model: Any, validate: Callable[[dict[str, Any]], Any], paths: Mapping[str, list[Any]]
    ) -> None:
        self._fields = model.model_fields
        self._validate = validate
        self._paths = dict(paths)  # Where the retry puts each value.
        # The fields that pydantic would not find by name.
        self._at_risk = {name for name, path in paths.items() if path != [name]}
        self._passed_both_ways: set[str] = set()
        self._revalidates_records = _revalidates_records(model.__pydantic_core_schema__)

        parameters = list(_init_parameters(model))
        # A name that is the alias of another field must not be passed, as it would set that field.
        for name in paths.keys() - {path[0] for path in paths.values()}:
            alias = paths[name][0]
            parameter = next((key for key in parameters if key in (name, alias)), None)
            if parameter != alias and _accepts_name(model, name):
                self._paths[name] = [name]
                self._at_risk.remove(name)
            elif parameter == name:
                self._paths[name] = [name]
            elif parameter is None:
                # Code that checks or normalises `data[name]` must not be bypassed by the retry.
                self._passed_both_ways.add(name)

    @property
    def is_needed(self) -> bool:
        return bool(self._at_risk)

    def create(self, values: dict[str, Any]) -> Any:
        names = [name for name in values if name in self._at_risk]
        attempt = self._attempt(values)
        if not all(attempt.has(name, values[name]) for name in self._aliased(values)):
            retry = self._attempt_with_aliases(values)
            if not self._is_first_right(attempt, retry, values):
                attempt = retry
                if retry.error is None and self._revalidates_records:
                    _check_nested_records(retry, values)

        if attempt.error is not None:
            raise attempt.error
        for name in names:
            if attempt.has_lost(name, values[name]) and self._may_be_default(name, attempt):
                raise TypeError(
                    f"the constructor did not set {name}: pass it to pydantic under its alias, or "
                    "set validate_by_name=True"
                )
        return attempt.instance

    def _may_be_default(self, name: str, attempt: _Attempt) -> bool:
        # A frozen model can set a field with `object.__setattr__`, which pydantic does not record.
        field = self._fields[name]
        return field.default_factory is not None or _is_equal(attempt.get(name), field.default)

    def _aliased(self, values: dict[str, Any]) -> list[str]:
        return [name for name in values if self._paths[name] != [name]]

    def _is_first_right(self, first: _Attempt, retry: _Attempt, values: dict[str, Any]) -> bool:
        """Return whether to keep the result or the error of the attempt with names."""
        if first.error is not None:
            # If both failed, an error about a value is more useful than an error about the keys.
            return retry.error is not None and bool(first.rejections()) and not retry.rejections()

        names = self._aliased(values)
        if any(first.has_lost(name, values[name]) for name in names):
            return False

        # Either the model normalised a value, or it used a default of its own, as with
        # `data.setdefault(alias, ...)`. Only in the second case does the alias make a difference.
        if retry.error is None:
            return all(first.has(name, retry.get(name)) for name in names if retry.is_set(name))
        if any(rejection["loc"] for rejection in retry.rejections()):
            return False

        # The model's code refused a value or the aliases. It was the aliases if it also refuses
        # the values that it has just produced.
        produced = {name: first.get(name) for name in names}
        return self._attempt_with_aliases(values | produced).error is not None

    def _attempt_with_aliases(self, values: dict[str, Any]) -> _Attempt:
        names = {name: value for name, value in values.items() if name in self._passed_both_ways}
        inputs = move_to_paths(self._paths, values) | names
        attempt = self._attempt(inputs)
        if unwanted := attempt.extra_keys() & names.keys():
            return self._attempt({key: inputs[key] for key in inputs if key not in unwanted})
        return attempt

    def _attempt(self, inputs: dict[str, Any]) -> _Attempt:
        # The model's code may modify its arguments, which the next attempt needs too.
        copies = {
            key: value.copy() if type(value) in (dict, list, set) else value
            for key, value in inputs.items()
        }
        try:
            return _Attempt(instance=self._validate(copies))
        except Exception as error:
            # Retrying in this block would chain the errors, and pydantic's quotes the values.
            return _Attempt(error=error)


@dataclass
class _Attempt:
    """The outcome of running a constructor. A wrap validator can make ``instance`` any object."""

    instance: Any = None
    error: Exception | None = None

    def get(self, name: str) -> Any:
        # `getattr` would warn about a deprecated field.
        return getattr(self.instance, "__dict__", {}).get(name)

    def is_set(self, name: str) -> bool:
        fields_set = getattr(self.instance, "model_fields_set", ())
        return name in fields_set and name not in self.extra_keys()

    def has(self, name: str, value: Any) -> bool:
        return self.is_set(name) and _is_equal(self.get(name), value)

    def has_lost(self, name: str, value: Any) -> bool:
        """Return whether pydantic used the default of a field instead of ``value``."""
        if self.is_set(name) or not hasattr(self.instance, "model_fields_set"):
            return False
        # It is common to skip an empty argument on purpose.
        is_empty = isinstance(value, str | int | float | list | dict | set | None) and not value
        return not is_empty and not _is_equal(self.get(name), value)

    def extra_keys(self) -> set[Any]:
        """Return the keys that ``extra="allow"`` has kept or ``extra="forbid"`` has refused."""
        if self.error is None:
            return set(getattr(self.instance, "model_extra", None) or ())
        return {item["loc"][0] for item in self._problems() if item["type"] == "extra_forbidden"}

    def rejections(self) -> list[Any]:
        """Return pydantic's errors if they are about values, and none of them is about a key."""
        problems = self._problems()
        has_wrong_key = any(item["type"] in ("missing", "extra_forbidden") for item in problems)
        return [] if has_wrong_key else problems

    def _problems(self) -> list[Any]:
        if isinstance(self.error, sys.modules["pydantic_core"].ValidationError):
            return list(self.error.errors())
        return []


def _is_equal(left: Any, right: Any) -> bool:
    try:
        return left is right or bool(left == right)
    except Exception:  # The comparison of arrays has no truth value.
        return False


def _revalidates_records(schema: Any) -> bool:
    """Return whether a core schema has a record that pydantic may read again by its aliases."""
    if isinstance(schema, list | tuple):
        return any(map(_revalidates_records, schema))
    if not isinstance(schema, dict):
        return False
    return (
        (schema.get("type") == "typed-dict-field" and "validation_alias" in schema)
        or schema.get("revalidate_instances") == "always"
        or any(map(_revalidates_records, schema.values()))
    )


def _check_nested_records(attempt: _Attempt, values: dict[str, Any]) -> None:
    for name, value in values.items():
        if not isinstance(value, str | int | float | None) and not attempt.has(name, value):
            raise TypeError(
                f"{name} changed when pydantic validated it by alias: set validate_by_name=True "
                "on this model and on the records in it"
            )


def _accepts_name(model: Any, name: str) -> bool:
    choices = getattr(model.model_fields[name].validation_alias, "choices", ())
    return accepts_names(model.model_config) or name in choices


def accepts_names(config: Mapping[str, Any]) -> bool:
    return bool(config.get("validate_by_name") or config.get("populate_by_name"))


def has_aliases(paths: Mapping[str, list[Any]]) -> bool:
    return any(path != [name] for name, path in paths.items())


def move_to_paths(paths: Mapping[str, list[Any]], values: dict[str, Any]) -> dict[str, Any]:
    """Return nested dicts that have the value of each field at its path."""
    inputs: dict[str, Any] = {}
    # Long paths come first, so that one that leads into another field never modifies its value.
    for name in sorted(values, key=lambda name: -len(paths[name])):
        parent = inputs
        for key in paths[name][:-1]:
            parent = parent.setdefault(key, {})
        parent[paths[name][-1]] = values[name]
    return inputs


def _init_parameters(model: Any) -> Iterator[str]:
    """Yield the named parameters of ``__init__``, and then those that the base classes take."""
    for cls in model.__mro__:
        for name, parameter in signature_of(cls.__init__).parameters.items():
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                yield name
