"""Makes TCP retransmit often while a connection loses packets.

TCP doubles its retransmission delay with each loss. After a few losses in a row, or a short outage,
it waits for so long that a healthy peer seems silent. A cap on the delay prevents that.

But the cap endangers the data for a peer that is slow to read. Linux discards the data of a closed
socket once the delay between its window probes has reached the cap, and each capped probe brings
that moment closer, even if the cap is lifted later. If the peer withdraws its window, Linux also
ends an open connection after twice the cap without an acknowledgement. A process that is killed
cannot lift the cap. So a connection has the cap only during a loss, and never with a full window.
"""

import trio

from barnacle_trio._base.platform.retransmission import (
    SenderState,
    cap_retransmission_delay,
    max_retransmission_delay,
    restore_retransmission_delay,
    sender_state,
)

# A lost packet is retransmitted at least this often before the peer counts as failed.
RETRANSMISSIONS_PER_OUTAGE = 10
# On a slow link, the cap is at least this many round trips, or every packet would be sent twice.
MIN_CAP_ROUND_TRIPS = 2
# The cap stays until the delay exceeds the round trip by at most this many seconds. On a healthy
# connection, Linux adds 0.2 s.
RECOVERED_DELAY = 0.5
# The kernel keeps retransmitting for this many seconds after the peer would count as failed. This
# covers a blocked event loop, and the data that is left when the process is killed.
GIVE_UP_MARGIN = 120.0


class RetransmissionCap:
    """Caps the retransmission delay of a socket during packet loss, if the kernel allows it.

    ``outage_limit`` is the number of seconds after which an unreachable peer counts as failed.
    """

    def __init__(self, sock: trio.socket.SocketType, outage_limit: float) -> None:
        self._socket = sock
        self._outage_limit = outage_limit
        self._original_max_delay = max_retransmission_delay(sock)
        self._is_capped = False
        self._delivered_bytes = 0  # the value of ``sent_bytes`` when the socket was last idle

    def update(self, sent_bytes: int) -> None:
        """Set or lift the cap. ``sent_bytes`` is the total that has been written to the socket."""
        # Most connections are idle at most checks, and then need no system call.
        if self._original_max_delay is None or sent_bytes == self._delivered_bytes:
            return
        state = sender_state(self._socket)
        if state is None:
            return

        # Losses inflate the kernel's estimate of the round trip. Until that has recovered, even the
        # first retransmission of a packet could come too late.
        is_recovering = self._is_capped and state.delay > state.min_round_trip + RECOVERED_DELAY
        if (state.is_retransmitting or is_recovering) and not state.is_window_full:
            self._cap(state)
        else:
            self._lift()

        if not state.has_data and not self._is_capped:
            self._delivered_bytes = sent_bytes

    def prepare_close(self) -> None:
        """Give the remaining data its best chance to arrive after the socket has been closed.

        The cap is lifted if that data may have to wait for the peer to read. Otherwise the data
        needs the cap. After an outage, it must arrive before the peer's own retransmissions, which
        are capped too, because a closed socket answers any data with a reset.
        """
        state = sender_state(self._socket)
        if state is not None and state.has_data and state.fits_window:
            self._cap(state)
        else:
            self._lift()

    def _cap(self, state: SenderState) -> None:
        if self._is_capped or self._original_max_delay is None:
            return

        max_delay = max(
            self._outage_limit / RETRANSMISSIONS_PER_OUTAGE,
            MIN_CAP_ROUND_TRIPS * state.min_round_trip,
        )
        if max_delay < self._original_max_delay:
            give_up_after = self._outage_limit + GIVE_UP_MARGIN
            cap_retransmission_delay(self._socket, max_delay, give_up_after=give_up_after)
            self._is_capped = True

    def _lift(self) -> None:
        if self._is_capped and self._original_max_delay is not None:
            restore_retransmission_delay(self._socket, self._original_max_delay)
            self._is_capped = False
