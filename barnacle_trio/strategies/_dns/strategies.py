"""The DNS strategies: address records, SRV records, Kubernetes services and Fly.io apps."""

import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address
from typing import Literal

from dns.asyncresolver import Resolver
from dns.rdtypes.ANY.TXT import TXT

from barnacle_trio._base.errors import ConfigurationError, DiscoveryError
from barnacle_trio._base.formatting import safe_repr, shorten
from barnacle_trio._base.names import Match
from barnacle_trio._base.validation import check_choice
from barnacle_trio._core.strategy import Strategy
from barnacle_trio.strategies._base import as_tuple, format_call
from barnacle_trio.strategies._pickling import picklable
from barnacle_trio.strategies._port_mappers import ASK, Basename, NodeNamer, format_address
from .lookup import (
    FoundHosts,
    Lookup,
    NoSuchName,
    Query,
    create_dns_strategy,
    find_addresses,
    find_targets,
    parse_query,
)

# `dns` recognizes its default by identity. Free-threaded Python shares equal tuple literals between
# modules, so a literal would be the same object as a caller's `("A", "AAAA")`.
_RECORDS = tuple(["A", "AAAA"])  # noqa: C409


@picklable
def dns(
    *queries: str,
    basename: Basename = None,
    records: Iterable[str] = _RECORDS,
    match: Match | Iterable[Match] | None = None,
    resolver: Resolver | None = None,
    timeout: float = 5.0,
) -> Strategy:
    """Discover ``basename@address`` for each address of one or more DNS names.

    All queries and record types are sent concurrently. UDP queries use EDNS, and are repeated
    without it if a server rejects or ignores them.

    - If there are no records of any type, the answer is complete and empty.
    - If a name does not exist, or a server fails, refuses or times out, discovery fails. If other
      queries succeeded, the answer is partial instead. A family that is not used does not count.
    - If a server says that a name does not exist for one type, but returns records of another type,
      the records are used and the answer is complete.

    Addresses are formatted as in Erlang. Unspecified, multicast and broadcast addresses (from a
    blocked name or a mistake in a zone) are skipped and logged; the answer stays complete. The
    local node's own address is included. This strategy caches nothing.

    A name in ``/etc/hosts`` is not looked up in DNS, and its answer is complete. The exception is
    a line that contains this host's own name: it is used only if DNS returns no addresses. When
    containers share a name, each has such a line, which lists only that container's address.

    Args:
      queries: DNS names. A name with a trailing dot is absolute. Other names use the host's search
        list, as in any other program: the first name that has addresses is used.
      basename: the part before the ``@``, or several. None uses the local node's base name. `ASK`
        uses all names that the port mapper at each address lists.
      records: the record types to query: ``A``, ``AAAA`` or both. By default both are queried, and
        if a name has both, only the local node's address family is used (IPv4 if the local node has
        a host name). If you pass this argument, all returned addresses are used.
      match: filters the discovered names: a glob (``"worker*"``), a predicate, or several.
      resolver: a `dns.asyncresolver.Resolver`. Its own search setting applies
        (``use_search_by_default``), its cache, if it has one, may hide changes, and ``/etc/hosts``
        is not read. By default, the system's configuration is used, and reread for each answer.
      timeout: the time limit for all queries together, in seconds. It replaces the resolver's
        ``lifetime``. Records received before the timeout are used.

    Raises:
      ConfigurationError: there is no query, or an argument is invalid.
    """
    requested_types = () if isinstance(records, str) else as_tuple(records)
    if not requested_types or any(rdtype not in _RECORDS for rdtype in requested_types):
        raise ConfigurationError(
            f"records must be a tuple with one or both of {_RECORDS}, got {shorten(records)}"
        )

    rdtypes = [rdtype for rdtype in _RECORDS if rdtype in requested_types]
    return create_dns_strategy(
        format_call("dns", *queries),
        [parse_query(name, *rdtypes) for name in queries],
        find_addresses,
        NodeNamer(basename, match),
        resolver,
        timeout,
        one_family=records is _RECORDS,
    )


@picklable
def dns_srv(
    *queries: str,
    basename: Basename = None,
    match: Match | Iterable[Match] | None = None,
    resolver: Resolver | None = None,
    timeout: float = 5.0,
) -> Strategy:
    """Discover ``basename@target`` for each SRV record of one or more DNS names.

    This finds nodes that are named by host name instead of address, such as a StatefulSet's pods.
    Targets are lowercased and lose their trailing dot. The target ``.`` means that there is no host
    (RFC 2782). Targets that are not valid host names are skipped and logged. Priority, weight and
    port are ignored, because every node is needed and the port mappers provide the ports.

    Partial answers, failures and the search list work as for `dns`. ``/etc/hosts`` is not read,
    because it has no SRV records.

    Args:
      queries: DNS names, such as ``_erlang._tcp.example.com``. A name with a trailing dot is
        absolute.
      basename: as for `dns`.
      match: as for `dns`.
      resolver: as for `dns`.
      timeout: as for `dns`.

    Raises:
      ConfigurationError: there is no query, or an argument is invalid.
    """
    return create_dns_strategy(
        format_call("dns_srv", *queries),
        [parse_query(name, "SRV") for name in queries],
        find_targets,
        NodeNamer(basename, match),
        resolver,
        timeout,
    )


@picklable
def kubernetes_dns(
    service: str,
    namespace: str | None = None,
    *,
    cluster_domain: str = "cluster.local",
    basename: Basename = None,
    match: Match | Iterable[Match] | None = None,
    resolver: Resolver | None = None,
    timeout: float = 5.0,
) -> Strategy:
    """Discover ``basename@address`` for each pod of a headless service (``clusterIP: None``).

    Nodes are named by the pods' addresses, IPv4 or IPv6. Pods that are not ready are included only
    if the service sets ``publishNotReadyAddresses: true``; a cluster that must form before it is
    ready needs that. No RBAC permissions are needed. To see changes immediately, use `kubernetes`.

    Args:
      service: the service's name. ``service.other-namespace`` works too, since the search list of
        every pod completes it.
      namespace: the service's namespace. If given, only the fully qualified name is queried,
        instead of several names from the search list. It is required if there is no search list.
      cluster_domain: the domain of the cluster; used only with ``namespace``.
      basename: as for `dns`.
      match: as for `dns`.
      resolver: as for `dns`.
      timeout: as for `dns`.

    Raises:
      ConfigurationError: an argument is invalid.
    """
    if namespace is None:
        query = parse_query(service, *_RECORDS)
    else:
        query = _service_query(service, namespace, cluster_domain, *_RECORDS)

    label = format_call("kubernetes_dns", service, namespace)
    namer = NodeNamer(basename, match)
    return create_dns_strategy(
        label, [query], find_addresses, namer, resolver, timeout, one_family=True
    )


@picklable
def kubernetes_dns_srv(
    service: str,
    namespace: str,
    *,
    cluster_domain: str = "cluster.local",
    basename: Basename = None,
    match: Match | Iterable[Match] | None = None,
    resolver: Resolver | None = None,
    timeout: float = 5.0,
) -> Strategy:
    """Discover ``basename@pod.service.namespace.svc.cluster.local`` for each pod of a service.

    Use this for the pods of a StatefulSet whose ``serviceName`` is a headless service. Their host
    names stay the same when their addresses change. The service needs at least one port, because
    SRV records exist only for ports, and some DNS servers require the port to have a name. Pods
    without their own host name get one derived from their address (``10-0-0-7.service...``).

    Args:
      service: the headless service's name.
      namespace: its namespace.
      cluster_domain: the domain of the cluster.
      basename: as for `dns`.
      match: as for `dns`.
      resolver: as for `dns`.
      timeout: as for `dns`.

    Raises:
      ConfigurationError: an argument is invalid.
    """
    label = format_call("kubernetes_dns_srv", service, namespace)
    query = _service_query(service, namespace, cluster_domain, "SRV")
    namer = NodeNamer(basename, match)
    return create_dns_strategy(label, [query], find_targets, namer, resolver, timeout)


def _service_query(service: str, namespace: str, cluster_domain: str, *rdtypes: str) -> Query:
    """Return a query for the fully qualified name of a Kubernetes service."""
    arguments: dict[str, object] = {
        "service": service,
        "namespace": namespace,
        "cluster_domain": cluster_domain,
    }
    for parameter, value in arguments.items():
        if not isinstance(value, str) or not value.strip("."):
            raise ConfigurationError(f"{parameter} must be a valid name, got {safe_repr(value)}")

    return parse_query(f"{service}.{namespace}.svc.{cluster_domain.strip('.')}.", *rdtypes)


_APP = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_HERE = "here"
_REGION = re.compile(rf"[a-z]{{3}}|{_HERE}")
_MACHINE_ENTRY = re.compile(r"(?P<machine>[0-9a-z]{1,63})\s+(?P<region>[a-z]{3})")


@picklable
def fly(
    app: str | Iterable[str] | None = None,
    *,
    region: str | Iterable[str] | None = None,
    host: Literal["address", "machine"] = "address",
    basename: Basename = ASK,
    match: Match | Iterable[Match] | None = None,
    resolver: Resolver | None = None,
    timeout: float = 5.0,
) -> Strategy:
    """Discover the nodes of Fly.io apps on one private network (an organization's 6PN).

    Fly.io's internal DNS lists the started machines of an app; see "Private Networking" in its
    docs. Nodes are named by address, ``my_app@fdaa:0:1:a7b:7d:f066:b83b:2``, like the releases that
    ``fly launch`` prepares. The base names of those releases change with each image, so by default
    each machine's port mapper is queried for the base names.

    Partial answers and failures work as for `dns`. If an app has no started machine in a region,
    the answer for that region is complete and empty.

    Args:
      app: one or more app names. None uses this machine's app (``FLY_APP_NAME``).
      region: select machines by region: ``"ams"``, several, or ``"here"`` (``FLY_REGION``); None
        selects all.
      host: the part after the ``@``: the machine's address, or ``<machine>.vm.<app>.internal``. The
        latter stays the same when a machine moves to another server and gets a new address.
      basename: `ASK`, one or more base names, or None for the local node's base name.
      match: as for `dns`.
      resolver: as for `dns`.
      timeout: as for `dns`.

    Raises:
      ConfigurationError: no app is given or set, or an argument is invalid.
    """
    check_choice("host", host, ("address", "machine"))
    apps = _validate_names("app", app, _APP) or (_require_env("FLY_APP_NAME", _APP, "app"),)
    regions = _validate_names("region", region, _REGION)
    if _HERE in regions:
        local_region = _require_env("FLY_REGION", _REGION, "region")
        regions = tuple(dict.fromkeys(local_region if name == _HERE else name for name in regions))

    create = partial(
        create_dns_strategy,
        format_call("fly", *apps, region=list(regions) or None),
        namer=NodeNamer(basename, match),
        resolver=resolver,
        timeout=timeout,
        own_hosts=tuple(_own_hosts()),
    )

    machine_lists = [parse_query(f"vms.{name}.internal.", "TXT") for name in apps]
    if host == "machine":
        return create(machine_lists, partial(_find_machines, regions=regions))

    prefixes = [f"{name}." for name in regions] or [""]
    queries = [
        parse_query(f"{prefix}{name}.internal.", "AAAA") for name in apps for prefix in prefixes
    ]
    if regions:
        queries += machine_lists
    return create(queries, find_addresses, collect_errors=_collect_region_errors)


def _parse_machine_list(lookup: Lookup) -> tuple[dict[str, str], list[str]]:
    """Parse ``vms.<app>.internal``. Return each machine's region, and the invalid entries."""
    machines: dict[str, str] = {}
    invalid: list[str] = []
    for record in lookup.records:
        if not isinstance(record, TXT):
            continue

        # A long TXT value is split into several strings.
        for entry in b"".join(record.strings).decode("latin-1").split(","):
            if found := _MACHINE_ENTRY.fullmatch(entry.strip()):
                machines[found["machine"]] = found["region"]
            elif entry.strip():
                invalid.append(shorten(entry.strip()))

    return machines, invalid


def _find_machines(lookup: Lookup, regions: Collection[str]) -> FoundHosts:
    machines, invalid = _parse_machine_list(lookup)
    domain = lookup.query.removeprefix("vms.").removesuffix(".")
    selected = [machine for machine, region in machines.items() if not regions or region in regions]
    return FoundHosts({f"{machine}.vm.{domain}" for machine in selected}, invalid)


def _collect_region_errors(lookups: Sequence[Lookup]) -> list[DiscoveryError]:
    """Return the errors of the address lookups, except NXDOMAIN for regions without machines.

    Fly.io replies NXDOMAIN both for an empty region and for a misspelled name. The app's machine
    list, which is also queried, distinguishes the two.
    """
    machine_lists = {lookup.query: lookup for lookup in lookups if lookup.rdtypes == ("TXT",)}
    errors: list[DiscoveryError] = []
    for lookup in lookups:
        region, _, domain = lookup.query.partition(".")
        machine_list = machine_lists.get(f"vms.{domain}")
        if machine_list is lookup:
            continue

        is_empty = False
        if machine_list is not None and not machine_list.errors:
            machines, invalid = _parse_machine_list(machine_list)
            is_empty = not invalid and region not in machines.values()

        errors += [error for error in lookup.errors if not (is_empty and type(error) is NoSuchName)]

    return errors


def _own_hosts() -> Iterator[str]:
    """Yield this machine's address and host name, if it runs on Fly.io."""
    address = os.environ.get("FLY_PRIVATE_IP")
    if address:
        try:
            yield format_address(ip_address(address))
        except ValueError as error:
            raise ConfigurationError(f"FLY_PRIVATE_IP is not an IP address: {error}") from error

    machine = os.environ.get("FLY_MACHINE_ID")
    app = os.environ.get("FLY_APP_NAME")
    if machine and app:
        yield f"{machine}.vm.{app}.internal"


def _validate_names(parameter: str, value: object, pattern: re.Pattern[str]) -> tuple[str, ...]:
    """Validate one or more app or region names, and remove duplicates. None gives ``()``."""
    if value is None:
        return ()

    names = as_tuple(value)
    if not names:
        raise ConfigurationError(f"{parameter} must not be empty: omit it to use the default")

    for name in names:
        if not isinstance(name, str) or not pattern.fullmatch(name):
            raise ConfigurationError(f"{safe_repr(name)} is not a valid Fly.io {parameter} name")

    return tuple(dict.fromkeys(names))


def _require_env(variable: str, pattern: re.Pattern[str], parameter: str) -> str:
    """Return the value for ``parameter`` from an environment variable that Fly.io sets."""
    value = os.environ.get(variable)
    if not value:
        raise ConfigurationError(
            f"{variable} is not set: outside a Fly.io machine, pass the name as {parameter}=..."
        )
    if not pattern.fullmatch(value):
        raise ConfigurationError(f"{variable} is not a valid {parameter} name: {shorten(value)}")
    return value
