"""The parts of the local node that this package uses."""

from .locks import NodeContext as NodeContext
