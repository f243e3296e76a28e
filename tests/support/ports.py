"""Allocate TCP ports so that concurrent tests never get the same one."""

import itertools
import os
import random
import socket
from contextlib import ExitStack, suppress

import trio

from barnacle_trio.epmd import serve_epmd

_WILDCARD_ADDRESSES = [(socket.AF_INET, "0.0.0.0")]  # noqa: S104  # the socket never listens
with suppress(OSError), socket.socket(socket.AF_INET6):  # A kernel can lack IPv6.
    _WILDCARD_ADDRESSES.append((socket.AF_INET6, "::"))
_MAX_WORKERS = 8


def _candidate_ports():
    """Return an endless cycle of ports below the ephemeral range.

    Each xdist worker has its own ports, so no other worker takes one between the check and its use.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    ports = list(range(10_000 + worker % _MAX_WORKERS, 20_000, _MAX_WORKERS))
    random.SystemRandom().shuffle(ports)
    return itertools.cycle(ports)


_next_ports = _candidate_ports()
_reserved = set()


def free_port():
    """Return a port that is free in IPv4 and IPv6, and that the OS will not assign by itself."""
    for port in itertools.islice(_next_ports, 1000):
        if port in _reserved:
            continue

        with suppress(OSError), ExitStack() as stack:
            for family, address in _WILDCARD_ADDRESSES:
                sock = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
                if family == socket.AF_INET6:
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                sock.bind((address, port))
            return port

    raise AssertionError("none of 1,000 ports is free in IPv4 and IPv6")


EPMD_PORT = free_port()
"""The port mapper's port in all tests of this process. Nothing listens on it between tests."""
_reserved.add(EPMD_PORT)


async def start_epmd(nursery):
    """Start a port mapper on `EPMD_PORT`, waiting until an earlier one has released the port."""
    with trio.fail_after(30):
        while True:
            try:
                return await nursery.start(serve_epmd)
            except OSError:
                await trio.sleep(0.01)
