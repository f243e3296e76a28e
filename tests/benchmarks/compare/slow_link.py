"""A second network namespace, behind a link with a round trip of 20 ms.

Two TUN devices join the namespaces, and a relay delays their packets: not every kernel has netem.
"""

import fcntl
import os
import select
import struct
import subprocess
from collections import deque
from contextlib import contextmanager
from time import perf_counter

from tests.benchmarks.compare.programs import read_reply, reply, start

ROUND_TRIP_SECONDS = 0.02
NEAR = "10.8.0.1"
FAR = "10.8.0.2"
MTU = 60_000

# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000


@contextmanager
def open_link():
    """Yield the prefix for commands that run at the far end."""
    with start("slow_link.relay", os.getpid(), prefix=("unshare", "--net")) as process:
        read_reply(process)
        yield in_namespace_of(process.pid)


def in_namespace_of(pid):
    return ("nsenter", f"--target={pid}", "--net")


def ip(arguments, prefix=()):
    subprocess.run([*prefix, "ip", *arguments.split()], check=True)


def configure(device, address, prefix=()):
    ip(f"address add {address}/24 dev {device}", prefix)
    ip(f"link set {device} mtu {MTU} txqueuelen 10000 up", prefix)


def open_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


def relay(near_pid):
    """Run in the far namespace, and link it to the namespace of the process ``near_pid``."""
    near, far = open_device("near"), open_device("far")
    ip(f"link set near netns {near_pid}")
    ip("link set lo up")
    configure("near", NEAR, in_namespace_of(near_pid))
    configure("far", FAR)
    reply()

    other_end = {near: far, far: near}
    in_flight = deque()
    while True:
        timeout = max(0, in_flight[0][0] - perf_counter()) if in_flight else None
        readable, _, _ = select.select([near, far], [], [], timeout)
        for device in readable:
            arrival = perf_counter() + ROUND_TRIP_SECONDS / 2
            in_flight.append((arrival, other_end[device], os.read(device, MTU)))
        while in_flight and in_flight[0][0] <= perf_counter():
            _, device, packet = in_flight.popleft()
            os.write(device, packet)
