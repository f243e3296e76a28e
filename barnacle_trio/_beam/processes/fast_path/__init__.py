"""Optimized handling of the most common Erlang signals: messages, calls and their replies.

A node uses this package (the "fast path") if the compiled codec is available. Each class here
extends a class of the general implementation in the parent package (the "slow path"), so read the
base class first. An overriding method either has the same result as the base method, or delegates
to it entirely. The fast path saves time by keeping pids and references as encoded bytes, and by
creating no Python object for a control message.

================  ===============================================================================
incoming signals  `routing.py`; `exposed.py` serves calls
outgoing signals  `messaging.py`, `signals.py` and `rpc.py`, which assemble their frames from the
                  bytes in `wire.py`
================  ===============================================================================
"""

from typing import NamedTuple

from barnacle_trio._beam.processes.exposed import Exposed
from barnacle_trio._beam.processes.messaging import Messaging
from barnacle_trio._beam.processes.router import Processes, Router
from barnacle_trio._beam.processes.rpc import RpcClient
from barnacle_trio._beam.processes.signals import Signals
from .exposed import FastExposed
from .messaging import FastMessaging
from .routing import FastProcesses, FastRouter
from .rpc import FastRpcClient
from .signals import FastSignals


class Implementation(NamedTuple):
    """The classes that a node uses to send and receive signals."""

    signals: type[Signals]
    processes: type[Processes]
    router: type[Router]
    messaging: type[Messaging]
    exposed: type[Exposed]
    calls: type[RpcClient]


SLOW_PATH = Implementation(Signals, Processes, Router, Messaging, Exposed, RpcClient)
FAST_PATH = Implementation(
    FastSignals, FastProcesses, FastRouter, FastMessaging, FastExposed, FastRpcClient
)
