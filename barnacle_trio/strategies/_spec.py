"""Parses strategy specs from the command line and the environment.

A spec is a list of words, each of which describes one strategy: ``dns:my_app@my-app.internal``.
"""

import logging
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import barnacle_trio
from barnacle_trio import ConfigurationError, Strategy
from barnacle_trio._base.environment import QUOTES, is_quoted, unexpanded_reference_message
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import check_host, parse_name
from ._pickling import picklable
from ._quoting import may_contain_secret, redact, split_words

logger = logging.getLogger("barnacle_trio.strategies")

# The secret comes from the environment, because other users can read a command line.
GOSSIP_SECRET = "BARNACLE_GOSSIP_SECRET"  # noqa: S105 - this is only the variable's name


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """The syntax, help text and factory of one kind of strategy on the command line.

    ``build`` is called with the text after the colon, which is split at commas if ``form`` ends in
    ``,...``. If ``form`` contains ``OPTION``, ``meaning`` lists the available options.
    """

    form: str
    meaning: str
    build: Callable[..., Strategy]


STRATEGY_VARIABLE = "BARNACLE_STRATEGY"

_DSN_EXAMPLE = 'postgres:CHANNEL@"host=HOST password=PASSWORD"'
_URL_WITH_PASSWORD = re.compile(r"://[^/]*:.*@|postgres(ql)?://")
_PASSWORD_PARAMETER = re.compile(r"password\s*=", re.IGNORECASE)
# Matches DSN parameters joined by a wrong separator (``host=db,password=x``). The password would
# become part of the previous parameter's value, and so appear in errors and logs.
_MERGED_PARAMETERS = re.compile(r"=[^\s']*password=|^(host|port)=[^\s'/]*=", re.IGNORECASE)


@picklable
def configured(words: str | None = None) -> Strategy:
    """Create a strategy from a ``barnacle run`` spec, such as ``"dns:my-app fly:other"``.

    This lets a container set its strategy in the environment, along with ``BARNACLE_NAME`` and
    ``BARNACLE_COOKIE``. Multiple strategies run concurrently. Put quotes around a word or a value
    that contains spaces: ``postgres:my_cluster@"host=db user=ann"``.

    Args:
      words: the spec. Defaults to the value of ``BARNACLE_STRATEGY``.

    Raises:
      ConfigurationError: the spec is missing or invalid. The message shows the correct syntax.
    """
    if words is not None and not isinstance(words, str):
        raise ConfigurationError(f"configured() takes a string, got {type(words).__name__}")
    return parse_words(() if words is None else _split(words))


class _SpecSyntaxError(Exception):
    """The argument in ``strategy:argument`` does not have the syntax that `Kind.form` shows."""


def parse_words(
    words: Sequence[str],
    *,
    fallbacks: Sequence[str] = (),
    match: Sequence[str] = (),
    memory: Path | None = None,
) -> Strategy:
    """Create one strategy from command-line arguments.

    Args:
      words: the strategies to merge. If empty, they are read from the environment.
      fallbacks: strategies to try in order when the earlier ones fail.
      match: globs, at least one of which must match each node.
      memory: the file in which to remember the last known nodes.
    """
    # If a fallback has an unquoted DSN, the shell splits it at spaces, and the later parts (perhaps
    # a password) end up in `words`.
    has_dsn = any(_kind_name(word) == "postgres" for word in fallbacks)
    strategy = _parse_all(strategy_words(words), has_dsn=has_dsn) if words else _parse_variable()

    # `remember` goes inside `fallback`, so that a fallback's nodes do not replace remembered ones.
    if memory is not None:
        strategy = barnacle_trio.remember(strategy, _expand_path(memory))
    if fallbacks:
        strategy = barnacle_trio.fallback(strategy, *map(_parse, fallbacks))
    if match:
        strategy = barnacle_trio.only(strategy, tuple(match))
    return strategy


def strategy_words(words: Sequence[str]) -> list[str]:
    """Return one string per strategy, rejoining comma-separated lists that were split at spaces.

    If ``words`` is empty, the words are read from ``BARNACLE_STRATEGY``.
    """
    joined: list[str] = []
    for word in words or _split(os.environ.get(STRATEGY_VARIABLE, "")):
        if joined and _continues_list(joined[-1], word):
            joined[-1] += word
        else:
            joined.append(word)
    return joined


def _split(text: str) -> list[str]:
    # Env files keep the quotes in BARNACLE_STRATEGY="dns:my-app local-epmd".
    text = text.strip()
    if is_quoted(text):
        words = strategy_words(split_words(text[1:-1])) if text[1:-1].strip() else []
        if all(_kind_name(word) in KINDS for word in words):
            return words
    return split_words(text)


def _kind_name(word: str) -> str:
    return word.partition(":")[0].lower()


def _continues_list(previous: str, word: str) -> bool:
    """Return whether ``word`` continues the list in ``previous``, as in ``epmd:a@h, b@h``."""
    kind = KINDS.get(_kind_name(previous))
    if kind is None or ",..." not in kind.form:
        return False
    if _kind_name(word) in KINDS or may_contain_secret(word):
        return False
    return previous.endswith(",") or word.startswith(",")


def _parse_variable() -> Strategy:
    words = strategy_words(())
    if not words:
        raise ConfigurationError(
            f"no strategy was given and {STRATEGY_VARIABLE} is not set: use {_all_forms()}"
        )

    unexpanded = unexpanded_reference_message(STRATEGY_VARIABLE, " ".join(words))
    try:
        strategy = _parse_all(words)
    except ConfigurationError as error:
        raise ConfigurationError(f"{unexpanded or STRATEGY_VARIABLE}: {error}") from None

    if unexpanded is not None:  # Only warn: a password or a path can resemble a variable.
        logger.warning("%s", unexpanded)
    return strategy


def _parse_all(words: Sequence[str], *, has_dsn: bool = False) -> Strategy:
    strategies = []
    previous = None
    for position, word in enumerate(words, 1):
        name = _kind_name(word)
        has_dsn = has_dsn or name == "postgres"

        may_be_secret = has_dsn or previous == "gossip"
        if name not in KINDS and may_be_secret:
            advice = f"use {_all_forms()}"
            if has_dsn:
                advice = f"put a DSN that contains spaces in quotes, as in {_DSN_EXAMPLE}"
            raise ConfigurationError(
                f"word {position} is not a strategy (not shown, as it may be a secret): {advice}"
            )

        strategies.append(_parse(word))
        previous = name
    return _merge_if_several(strategies)


def depends_on_own_name(word: str) -> bool:
    """Return whether a strategy only finds nodes with the same base name as the local node."""
    items = [item.strip() for item in word.partition(":")[2].split(",")]
    match _kind_name(word):
        case "gossip":
            return "insecure" in items and not any(item.startswith("match=") for item in items)
        case "kubernetes":
            return not any(item.startswith("basename=") for item in items)
        case "dns" | "dns-srv" | "kubernetes-dns" | "kubernetes-dns-srv":
            return not all("@" in item for item in items)
    return False


def _parse(word: str) -> Strategy:
    """Create the strategy for one word of a spec. Errors never reveal a password in the word."""
    name = _kind_name(word)
    if name not in KINDS:
        raise ConfigurationError(f"{redact(word)} is not a strategy: {_suggest(word)}")

    argument = word.partition(":")[2]
    if ",..." in KINDS[name].form:
        _check_commas(name, argument)
    if name == "postgres" or not may_contain_secret(argument):
        return _build(word)  # postgres() keeps the password out of its errors.

    # Reject passwords here, because a strategy that accepted a DSN as a path or a glob would log
    # it. For kubernetes, "password=" is allowed, because a label can have any name.
    has_password = name != "kubernetes" and _PASSWORD_PARAMETER.search(argument)
    if not has_password and not _URL_WITH_PASSWORD.search(argument):
        with suppress(ConfigurationError):  # Its message may quote the argument.
            return _build(word)
    raise ConfigurationError(
        f"the argument of {name} is invalid (not shown, as it may contain a secret): "
        f"write {KINDS[name].form}"
    )


def _check_commas(name: str, argument: str) -> None:
    """Raise if a comma is followed by another strategy, as in ``dns:web@a,dns:worker@b``."""
    for item in argument.split(",")[1:]:
        other, colon, rest = item.strip().lower().partition(":")
        if colon and other in KINDS and not rest.isdigit():  # ``postgres:4369`` is a host's port.
            raise ConfigurationError(
                f"the list of {name} contains the strategy {other}: separate strategies with "
                f"spaces, as in '{name}:... {other}:...'"
            )


def _suggest(word: str) -> str:
    """Suggest a correction for a strategy spec that does not start with a known strategy name."""
    if word.startswith(QUOTES):
        return "close the quote at the end of the word"
    if re.fullmatch(r"[\w.-]+@[\w.:-]+", word):
        node = "NODE" if ":" in word else word
        return f"for a known node write epmd:{node}"

    similar = get_close_matches(_kind_name(word), KINDS, n=1)
    return f"did you mean {KINDS[similar[0]].form}?" if similar else f"use {_all_forms()}"


def _build(word: str) -> Strategy:
    name = _kind_name(word)
    kind = KINDS[name]
    _, colon, argument = word.partition(":")

    if not colon:
        items = []
    elif ",..." in kind.form:
        items = [item.strip() for item in argument.split(",")]
    else:
        items = [argument]

    requires_argument = kind.form.startswith(f"{name}:")
    is_complete = all(items) if colon else not requires_argument

    reason = "missing argument"
    try:
        if is_complete:
            return kind.build(*items)
    except _SpecSyntaxError as error:
        reason = str(error) or reason

    options = f", {kind.meaning}" if "OPTION" in kind.form else ""
    raise ConfigurationError(f"{reason}: write {kind.form}{options}")


def _all_forms() -> str:
    *others, last = (kind.form for kind in KINDS.values())
    return f"{', '.join(others)} or {last}"


def _merge_if_several(parts: list[Strategy]) -> Strategy:
    return parts[0] if len(parts) == 1 else barnacle_trio.merge(*parts)


def _check_hosts(names: Sequence[str]) -> Sequence[str]:
    """Return the node names unchanged, or raise if one has a mistyped host, such as ``host:port``.

    Names that are invalid for other reasons are left for the strategy to report.
    """
    for name in filter(None, map(parse_name, names)):
        check_host(name, ConfigurationError)
    return names


def _expand_path(argument: str | Path) -> Path:
    try:
        return Path(argument).expanduser()  # Shells do not expand ~ after a colon or an =.
    except RuntimeError as error:
        raise ConfigurationError(f"{shorten(argument)}: {error}") from error


def _parse_options(word: str, items: Sequence[str], valid: str) -> list[tuple[str, str]]:
    """Parse ``KEY=VALUE`` items, each of which must match the pattern ``valid``."""
    for position, item in enumerate(items, 1):
        if re.fullmatch(valid, item, re.DOTALL):
            continue

        may_be_secret = word == "gossip" and not item.startswith("port=")
        label = f"item {position}" if may_be_secret else shorten(item)
        raise _SpecSyntaxError(f"{label} is not an option of {word}")
    return [(key, value) for key, _, value in (item.partition("=") for item in items)]


def _build_from_queries(create: Callable[..., Strategy], *items: str) -> Strategy:
    """Create one strategy per base name in the ``[BASENAME@]QUERY`` items, and merge them."""
    queries: dict[str, list[str]] = {}
    for item in items:
        basename, at, query = item.rpartition("@")
        if not query or (at and not basename):
            raise _SpecSyntaxError(f"{shorten(item)} is not a valid query")
        queries.setdefault(basename, []).append(query)

    strategies = [
        create(*group, **_basename_options(basename)) for basename, group in queries.items()
    ]
    return _merge_if_several(strategies)


def _basename_options(basename: str) -> dict[str, object]:
    """Convert the ``BASENAME`` of a spec to keyword arguments for a strategy.

    If ``basename`` is a glob, the strategy queries the port mappers and keeps the names that match.
    """
    if set(basename) & set("*?["):
        return {"basename": barnacle_trio.ASK, "match": basename}
    return {"basename": basename} if basename else {}


def _kubernetes_dns(*services: str, **naming: Any) -> Strategy:
    return _merge_if_several([barnacle_trio.kubernetes_dns(name, **naming) for name in services])


def _kubernetes_dns_srv(*services: str, **naming: Any) -> Strategy:
    strategies = []
    for service in services:
        name, _, namespace = service.rpartition(".")
        if not name or not namespace:
            raise _SpecSyntaxError(f"{shorten(service)} has no namespace")
        strategies.append(barnacle_trio.kubernetes_dns_srv(name, namespace, **naming))
    return _merge_if_several(strategies)


def _fly(*apps: str, **naming: Any) -> Strategy:
    return barnacle_trio.fly(apps, **naming)


def _postgres(argument: str = "barnacle") -> Strategy:
    channel, at, dsn = argument.partition("@")
    if not channel or (at and not dsn):
        raise _SpecSyntaxError

    has_parameters = _PASSWORD_PARAMETER.search(channel) or ("=" in channel and " " in channel)
    if has_parameters or channel.startswith("//") or "://" in channel:
        raise _SpecSyntaxError("the channel is missing before the DSN")

    parameters = re.split(r"[?&]", dsn)[1:] if "://" in dsn else dsn.split()
    if any(_MERGED_PARAMETERS.search(parameter) for parameter in parameters):
        raise ConfigurationError(
            f"separate DSN parameters with spaces, as in {_DSN_EXAMPLE}, or with & in a URL"
        )
    return barnacle_trio.postgres(dsn, channel=channel)


def _gossip(*items: str) -> Strategy:
    valid = r"insecure|sealed|broadcast|(interface|group|match)=.+|port=[0-9]{1,9}"
    options: dict[str, Any] = {}
    for key, value in _parse_options("gossip", items, valid):
        if key == "match":
            options.setdefault("match", []).append(value)
        elif key == "sealed":
            options["wire"] = "sealed"
        elif key == "port":
            options["port"] = int(value)
        else:
            options[key] = value or True

    if "insecure" not in options:
        options["secret"] = os.environ.get(GOSSIP_SECRET)
        if not options["secret"]:
            raise ConfigurationError(
                f"gossip needs a secret that all nodes share: set {GOSSIP_SECRET}, "
                "or write gossip:insecure"
            )
    return barnacle_trio.gossip(**options)


def _kubernetes(*items: str) -> Strategy:
    valid = (
        "(selector|service|namespace|lookup|mode|cluster[_-]domain|kubeconfig|context|basename)=.+"
        "|(not[_-]ready|watch)=(yes|no)"
    )
    options: dict[str, Any] = {
        key.replace("-", "_"): unquote(value)
        for key, value in _parse_options("kubernetes", items, valid)
    }
    if not options.keys() & {"selector", "service"}:
        raise _SpecSyntaxError
    for choice in options.keys() & {"not_ready", "watch"}:
        options[choice] = options[choice] == "yes"
    options |= _basename_options(options.pop("basename", ""))
    return barnacle_trio.kubernetes(**options)


# `barnacle_trio` imports this module, so the type checker cannot infer the types of the package's
# functions here.
_library: Any = barnacle_trio

# All strategies of the command line. The help and the error messages use this table.
KINDS: dict[str, Kind] = {
    "local-epmd": Kind(
        form="local-epmd[:GLOB,...]",
        meaning="the nodes registered with this host's port mapper, filtered by the globs",
        build=lambda *globs: _library.local_epmd(match=globs or None),
    ),
    "epmd": Kind(
        form="epmd:NODE,...",
        meaning="a fixed list of nodes, which may include this node",
        build=lambda *nodes: _library.epmd(_check_hosts(nodes)),
    ),
    "peers-of": Kind(
        form="peers-of:NODE,...",
        meaning="the given nodes and all nodes connected to them: one is enough to find a mesh",
        build=lambda *nodes: _library.peers_of(_check_hosts(nodes)),
    ),
    "node-file": Kind(
        form="node-file:FILE",
        meaning="the nodes in a text file, one per line; you can edit the file at any time",
        build=lambda file: _library.node_file(_expand_path(file)),
    ),
    "erlang-hosts": Kind(
        form="erlang-hosts[:FILE]",
        meaning="the nodes on the hosts in .hosts.erlang, which is located as Erlang does",
        build=lambda *file: _library.erlang_hosts(*map(_expand_path, file)),
    ),
    "dns": Kind(
        form="dns:[BASENAME@]QUERY,...",
        meaning="BASENAME@ADDRESS for each address (A, AAAA) of a DNS name; BASENAME defaults "
        "to this node's; if it is a glob, each host's port mapper is queried for matching names",
        build=lambda *queries: _build_from_queries(_library.dns, *queries),
    ),
    "dns-srv": Kind(
        form="dns-srv:[BASENAME@]QUERY,...",
        meaning="BASENAME@TARGET for each SRV record of a DNS name; BASENAME as for dns",
        build=lambda *queries: _build_from_queries(_library.dns_srv, *queries),
    ),
    "kubernetes": Kind(
        form="kubernetes:OPTION=VALUE,...",
        meaning="pods from the Kubernetes API (needs the kubernetes extra): selector=LABELS (write "
        "a comma as %2C) or service=NAME; optionally namespace=, "
        "lookup=endpointslices|endpoints|pods, "
        "mode=ip|hostname|dns, cluster_domain=, kubeconfig=, context=, not_ready=yes|no, "
        "watch=yes|no, basename= (like BASENAME for dns)",
        build=_kubernetes,
    ),
    "kubernetes-dns": Kind(
        form="kubernetes-dns:[BASENAME@]SERVICE[.NAMESPACE],...",
        meaning="the pods of a headless service, named by address; BASENAME as for dns",
        build=partial(_build_from_queries, _kubernetes_dns),
    ),
    "kubernetes-dns-srv": Kind(
        form="kubernetes-dns-srv:[BASENAME@]SERVICE.NAMESPACE,...",
        meaning="the pods of a headless service, named by host name; BASENAME as for dns",
        build=partial(_build_from_queries, _kubernetes_dns_srv),
    ),
    "fly": Kind(
        form="fly[:[BASENAME@]APP,...]",
        meaning="the nodes of Fly.io apps (default: this machine's app); without BASENAME, "
        "each machine's port mapper is queried",
        build=lambda *apps: _build_from_queries(_fly, *apps) if apps else _library.fly(),
    ),
    "gossip": Kind(
        form="gossip[:OPTION,...]",
        meaning="nodes that announce themselves on the network, as in libcluster; set a secret "
        f"in {GOSSIP_SECRET} (needs the gossip extra) or pass insecure; other options: "
        "sealed, broadcast, interface=NAME, group=ADDRESS, port=NUMBER, match=GLOB",
        build=_gossip,
    ),
    "postgres": Kind(
        form="postgres[:CHANNEL[@DSN]]",
        meaning="nodes that announce themselves on a PostgreSQL channel (needs the postgres "
        "extra); DSN defaults to libpq's environment variables (PGHOST, PGPASSWORD, ...)",
        build=_postgres,
    ),
}
