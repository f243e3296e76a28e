"""Turns names, glob patterns and predicates into a filter for node names."""

import logging
import re
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from functools import lru_cache

from .callables import as_bool, check_predicate, function_name, redacted_repr
from .errors import ConfigurationError
from .formatting import shorten
from .names import PRINTABLE, Match, NodeName

logger = logging.getLogger("barnacle_trio.strategies")


def matcher(
    match: Match | Iterable[Match] | None, argument: str = "match"
) -> Callable[[NodeName], bool]:
    """Combine globs and predicates into one predicate: a node name must match any one of them.

    If ``match`` is None, all names are accepted. A glob without ``@`` is compared with the base
    name. Matching is case-sensitive, as in Erlang. ``argument`` is the name of the user's argument,
    for error messages.
    """
    if match is None:
        return lambda _name: True
    if callable(match):
        return _predicate_matcher(match, argument)
    if isinstance(match, str):
        return _glob_matcher(match)
    if not isinstance(match, Iterable):
        raise ConfigurationError(
            f"{argument} must be a glob, a predicate or an iterable of them, "
            f"got {redacted_repr(match)}"
        )

    predicates = [matcher(item, argument) for item in match]
    return lambda name: any(predicate(name) for predicate in predicates)


def _predicate_matcher(
    predicate: Callable[[NodeName], object], argument: str
) -> Callable[[NodeName], bool]:
    check_predicate(argument, predicate)

    def matches(name: NodeName) -> bool:
        result = predicate(name)
        try:
            return as_bool(result)
        except ConfigurationError as error:
            _warn_once(f"{argument}={function_name(predicate)} is treated as false: {error}")
            return False

    return matches


@lru_cache
def _warn_once(message: str) -> None:
    logger.warning("%s", message)


def _glob_matcher(glob: str) -> Callable[[NodeName], bool]:
    problem = _glob_problem(glob)
    if problem is not None:
        raise ConfigurationError(f"{shorten(glob)} matches no node name: {problem}")

    if "@" in glob:
        return lambda name: fnmatchcase(name, glob)
    return lambda name: fnmatchcase(name.basename, glob)


def _glob_problem(glob: str) -> str | None:
    """Return why a glob is probably a mistake, or None. `fnmatch` itself accepts any string."""
    if not glob:
        return "it is empty"
    if not PRINTABLE.fullmatch(glob):
        return "only printable ASCII characters without spaces are allowed"

    outside_brackets = re.sub(r"\[!?+\]?+[^]]*\]", "", glob)
    if "[" in outside_brackets:
        return "a '[' is not closed"
    if outside_brackets.count("@") > 1:
        return "it has more than one '@'"
    return None
