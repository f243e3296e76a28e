"""Reserves unique base names for nodes that do not register with a port mapper."""

import re
import socket
from functools import cache
from hashlib import sha256
from pathlib import Path

from barnacle_trio._base.platform.sockets import UNIX_FAMILY
from .names import NodeName, random_basename
from .net.sockets import close_on_fork

ANONYMOUS_PREFIX = "ANONYMOUS"
COMMAND_PREFIX = "barnacle_"  # of the names of the temporary nodes that commands open
# A prefix and then a numbered or a random name. Users' names can have the same prefix.
_CLIENT_BASENAME = re.compile(
    rf"({ANONYMOUS_PREFIX}|{COMMAND_PREFIX})([0-9]+_[0-9a-f]{{6}}|[0-9A-Z]{{13}})"
)
_MAX_RESERVED_NAMES = 1000
_reservations: dict[str, socket.socket] = {}


def reserve_basename(prefix: str = ANONYMOUS_PREFIX) -> str:
    """Reserve a base name (the part before the ``@``) that no other program is using.

    A BEAM node keeps every node name that it has seen as an atom, forever. So each machine or
    container reuses a small set of numbered names. The set differs between machines, because their
    host names may be equal.

    The name is reserved until `release_basename` is called or this process exits. If all numbered
    names are in use, or the system is not Linux, a random name is returned instead.
    """
    return _reserve_numbered_name(prefix) or f"{prefix}{random_basename()}"


def release_basename(name: str) -> None:
    """Release a name from `reserve_basename`. Other names are ignored."""
    if name in _reservations:
        _reservations.pop(name).close()


def is_client_name(name: NodeName) -> bool:
    """Return whether `reserve_basename` has generated this name for a client or a command.

    The handshake does not distinguish these nodes from other hidden nodes, so only the name can.
    """
    return _CLIENT_BASENAME.fullmatch(name.basename) is not None


def _reserve_numbered_name(prefix: str) -> str | None:
    namespace_id = _network_namespace_id()
    if namespace_id is None or UNIX_FAMILY is None:
        return None

    for number in range(1, _MAX_RESERVED_NAMES + 1):
        name = f"{prefix}{number}_{namespace_id}"
        if name in _reservations:
            continue

        # An abstract socket address acts as a lock that is released even if the process is killed.
        sock = close_on_fork(socket.socket(UNIX_FAMILY, socket.SOCK_DGRAM))
        try:
            sock.bind(f"\0barnacle_trio {name}")
        except FileNotFoundError:  # This system has no abstract addresses.
            sock.close()
            return None
        except OSError:
            sock.close()
        else:
            _reservations[name] = sock
            return name

    return None


@cache
def _network_namespace_id() -> str | None:
    """Return a short hash of the boot ID and the network namespace, or None if they are unknown."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes()
        namespace_inode = Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        return None

    return sha256(b"%b%d" % (boot_id, namespace_inode)).hexdigest()[:6]
