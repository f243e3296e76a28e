"""The context of a call: on whose behalf its task runs, and what it does not share."""

import decimal
from contextvars import ContextVar

# Whether the task serves calls from peers. If so, its errors are sent to the calling peer, and
# `drain` waits for the task.
is_serving_peer: ContextVar[bool] = ContextVar("is serving peer", default=False)

# The locks that the current job holds. All code outside of jobs shares the default set.
held_locks: ContextVar[set[object]] = ContextVar("held locks", default=set())  # noqa: B039


def detach_decimal_context() -> None:
    """Give the current context its own copy of the decimal context.

    That object is mutable, so copies of a `contextvars.Context` would share its precision.
    """
    decimal.setcontext(decimal.getcontext().copy())
