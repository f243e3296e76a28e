"""The queue of one key: its calls wait for the key's block, and for the calls ahead of them."""

from collections import OrderedDict

from .tickets import Ticket


class KeyQueue:
    """The tickets of one key in a shard that this node holds. It exists only once one has to queue.

    Attributes:
      calls: the calls that wait, in order.
      streams: the streams that wait. They do not hold the key, so they overtake the calls.
      running: the admitted calls and streams.
    """

    __slots__ = ("_room", "calls", "is_advancing", "running", "streams")

    def __init__(self, concurrency: int, running: Ticket | None) -> None:
        self.calls: OrderedDict[Ticket, None] = OrderedDict()
        self.streams: OrderedDict[Ticket, None] = OrderedDict()
        self.running: dict[Ticket, None] = {}
        self.is_advancing = False  # A callback of a ticket may add or remove others.
        self._room = concurrency  # for further running calls
        if running is not None:
            self.add(running)
            self.start_next()

    @property
    def has_waiting(self) -> bool:
        return bool(self.calls or self.streams)

    def add(self, ticket: Ticket) -> None:
        (self.streams if ticket.is_stream else self.calls)[ticket] = None

    def remove(self, ticket: Ticket) -> None:
        if ticket in self.running:
            del self.running[ticket]
            if not ticket.is_stream:
                self._room += 1
        else:
            (self.streams if ticket.is_stream else self.calls).pop(ticket, None)

    def start_next(self) -> Ticket | None:
        """Mark the next ticket as running and return it, if there is one that may run."""
        if self.streams:
            ticket, _ = self.streams.popitem(last=False)
        elif self.calls and self._room:
            ticket, _ = self.calls.popitem(last=False)
            self._room -= 1
        else:
            return None
        self.running[ticket] = None
        return ticket

    def take_waiting(self) -> list[Ticket]:
        tickets = [*self.streams, *self.calls]
        self.streams.clear()
        self.calls.clear()
        return tickets
