"""Encrypts and decrypts the data of an established TLS connection, without a task."""

import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from barnacle_trio._base.platform.sockets import Write, write_socket
from .network import SocketWriter

MAX_RECORD_BYTES = 16 * 1024  # of plain text (RFC 8446, section 5.1)


class TlsRecords(SocketWriter):
    """A `SocketWriter` that encrypts what it writes, and decrypts what its owner has read.

    `trio.SSLStream` needs a task and several checkpoints for each message, and cannot send a tick
    from another thread. With this class, a connection reads and writes as it does without TLS.

    TLS records are numbered, so each is appended to ``unsent`` under the lock that encrypted it.
    """

    def __init__(
        self,
        stream: trio.SocketStream,
        tls: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
    ) -> None:
        super().__init__(stream)
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing
        # In TLS 1.2, nothing can be encrypted while the peer renegotiates the keys.
        self._unencrypted = b""
        self._renegotiation = trio.lowlevel.ParkingLot()

    def unsent_size(self) -> int:
        return len(self.unsent) + len(self._unencrypted)

    def end_position(self, ignored_bytes: int) -> int:
        # The peer can decrypt only whole records.
        return super().end_position(max(0, ignored_bytes - MAX_RECORD_BYTES))

    def write_nowait(self, data: bytes | memoryview = b"", write: Write = write_socket) -> None:
        if self._unencrypted:
            data = self._unencrypted + data
            self._unencrypted = b""

        try:
            if data:
                self._tls.write(data)
        except ssl.SSLWantReadError:
            self._unencrypted = bytes(data)
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(f"cannot encrypt: {error}") from error
        super().write_nowait(self._outgoing.read(), write)

    def write_chunks_nowait(self, chunks: Sequence[bytes | memoryview]) -> None:
        self.write_nowait(b"".join(chunks))

    async def flush(self) -> None:
        await super().flush()
        while self._unencrypted:
            await self._renegotiation.park()
            await super().flush()

    def decrypt(self, on_data: Callable[[bytes], None], data: bytes) -> None:
        """Pass the content of the records that ``data`` completes to ``on_data``.

        Raises:
          trio.BrokenResourceError: a record is invalid, or the peer has sent an alert. The content
            of the earlier records has been passed on.
        """
        contents: list[bytes] = []
        try:
            with self.lock:
                self._incoming.write(data)
                self._read_records(contents)
        finally:
            if contents:
                on_data(b"".join(contents))

    def _read_records(self, contents: list[bytes]) -> None:
        try:
            while self._incoming.pending or self._tls.pending():
                content = self._tls.read(MAX_RECORD_BYTES)
                if not content:
                    raise trio.BrokenResourceError("the peer has sent a TLS close alert")
                contents.append(content)
        except ssl.SSLWantReadError:
            pass  # The last record is incomplete, or was not one with data.
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(f"cannot decrypt: {error}") from error

        # Records that renew the keys need a reply, and may have ended a renegotiation.
        if self._outgoing.pending or self._unencrypted:
            with suppress(trio.BrokenResourceError):  # The next write raises the same error.
                self.write_nowait()
            self._renegotiation.unpark_all()
