"""Checks that the local variables of user code are freed without the garbage collector."""

import gc
import logging
import weakref
from contextlib import contextmanager


class Resource:
    """Stands for a socket or a large object in a local variable."""


class Resources:
    """Creates resources, and counts how many of them are alive.

    Attributes:
      alive_at_creation: for each resource, how many earlier ones were alive when it was created.
    """

    def __init__(self):
        self._alive = weakref.WeakSet()
        self.alive_at_creation = []

    @property
    def alive(self):
        return len(self._alive)

    def create(self):
        self.alive_at_creation.append(self.alive)
        resource = Resource()
        self._alive.add(resource)
        return resource


@contextmanager
def tracking_resources():
    """Give `Resources`, and turn off the collector and logging. pytest keeps logged exceptions."""
    logging.disable()
    gc.disable()
    try:
        yield Resources()
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)
