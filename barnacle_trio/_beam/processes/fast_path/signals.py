"""The fast path for messages from one pid to another, such as those of the job protocol."""

from typing import Any, override

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.signals import Signals
from barnacle_trio._beam.protocol import control
from barnacle_trio.etf._speed import write_frame
from .messaging import MAX_ROUTES


class FastSignals(Signals):
    """Sends a message by appending the encoded payload to a cached frame prefix."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        # By the encoded sender, the encoded receiver and the distribution flags.
        self._prefixes: dict[tuple[bytes, bytes, int], bytes] = {}

    @override
    def try_send(self, peer: NodeName, message: control.Message, is_tracked: bool = False) -> bool:
        connection = self.get(peer)
        if connection is not None and type(message) is control.Send and message.sender is not None:
            key = (message.sender.wire, message.to.wire, connection.capabilities.agreed_bits)
            prefix = self._prefixes.get(key)
            if prefix is None:
                if len(self._prefixes) >= MAX_ROUTES:
                    self._prefixes.clear()
                prefix = self._prefixes[key] = control.encode_head(
                    message, connection.capabilities.agreed_bits
                )

            frame = write_frame(prefix, message.payload, self.limits)
            if frame is not None and connection.writer.try_send_frame(frame, is_tracked):
                return True

        return super().try_send(peer, message, is_tracked)
