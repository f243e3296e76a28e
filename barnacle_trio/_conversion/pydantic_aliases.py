"""Creates the pydantic models that must be given their fields by alias.

Fields travel by name, and pydantic is told so with ``by_name``. But it forgets that argument when
it calls a model's own ``__init__``, and before 2.14 also in a wrap validator. It then looks only
for the aliases, and would silently use the defaults.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from barnacle_trio._util.callables import signature_of


class AliasConstructor:
    """Creates a model from a dict of field values, which it passes under their aliases.

    The model's own code may read a field by name, and a signature with ``**data`` does not show
    that. So the model gets both keys, and only one of them if it refuses the other.

    Args:
      model: the model's class.
      validate: creates an instance from the inputs of its constructor.
      paths: for each field, the keys of its alias, or its name if it has no alias.
    """

    def __init__(
        self, model: Any, validate: Callable[[dict[str, Any]], Any], paths: Mapping[str, list[Any]]
    ) -> None:
        self._validate = validate
        self._paths = dict(paths)
        self._translated_by_init: set[str] = set()
        self._passed_both_ways: set[str] = set()

        parameters = list(_init_parameters(model))
        # A name that is the alias of another field must not be passed, as it would set that field.
        for name in paths.keys() - {path[0] for path in paths.values()}:
            alias = paths[name][0]
            if alias in parameters and name not in parameters[: parameters.index(alias)]:
                continue  # `__init__` asks for the alias.
            if _accepts_name(model, name):
                self._paths[name] = [name]
            elif name in parameters:
                self._paths[name] = [name]
                self._translated_by_init.add(name)
            else:
                self._passed_both_ways.add(name)

    @property
    def is_needed(self) -> bool:
        return has_aliases(self._paths) or bool(self._translated_by_init)

    def create(self, values: dict[str, Any]) -> Any:
        aliased = [name for name in values if self._paths[name] != [name]]
        try:
            instance = self._create_with_aliases(values)
        except TypeError:
            # A model that translates names itself may have passed an alias twice, as in
            # `super().__init__(pageSize=data.pop("page_size"), **data)`.
            instance = self._validate(dict(values))
            if any(_is_lost(instance, name, values[name]) for name in aliased):
                raise
        except Exception:
            # The model may refuse unknown keys. But an invalid value is more likely, and that must
            # not turn into a default.
            with suppress(Exception):
                instance = self._validate(dict(values))
                if all(getattr(instance, name) == values[name] for name in aliased):
                    return self._check_parameters(instance, values)
            raise
        return self._check_parameters(instance, values)

    def _create_with_aliases(self, values: dict[str, Any]) -> Any:
        by_alias = move_to_paths(self._paths, values)
        by_name = {name: value for name, value in values.items() if name in self._passed_both_ways}
        try:
            instance = self._validate(by_alias | by_name)
        except sys.modules["pydantic_core"].ValidationError as error:
            if not any(problem["type"] == "extra_forbidden" for problem in error.errors()):
                raise
        else:
            if by_name.keys().isdisjoint(_extra_fields(instance)):
                return instance

        # The model has `extra="forbid"` or `extra="allow"`, and its code did not consume the names.
        return self._validate(by_alias)

    def _check_parameters(self, instance: Any, values: dict[str, Any]) -> Any:
        """Return ``instance``, unless its ``__init__`` has lost a field that it takes by name."""
        for name in self._translated_by_init & values.keys():
            # It is common to skip an empty argument on purpose.
            if _is_lost(instance, name, values[name]) and values[name]:
                raise TypeError(
                    f"__init__ did not set {name}: pass it to super().__init__() under its alias, "
                    "or set validate_by_name=True"
                )
        return instance


def _is_lost(instance: Any, name: str, value: Any) -> bool:
    """Return whether pydantic used the default of a field instead of ``value``."""
    is_set = name in instance.model_fields_set and name not in _extra_fields(instance)
    return not is_set and bool(getattr(instance, name) != value)


def _extra_fields(instance: Any) -> Mapping[str, Any]:
    return getattr(instance, "model_extra", None) or {}  # A wrap validator can return anything.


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
