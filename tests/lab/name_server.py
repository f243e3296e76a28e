"""A real DNS server on a lab host, which can be made to fail in several ways."""

import socket
from contextlib import asynccontextmanager

import trio
from dns.exception import DNSException
from dns.message import make_query
from dns.query import udp
from dns.rcode import to_text

from tests.support.process import run_program, until
from tests.support.programs import require_program

ZONE = "lab"
QUERY = f"nodes.{ZONE}"
DNS_FAULTS = ("empty", "nx", "servfail", "huge", "stale", "slow", "silent", "dead")
"""The faults that `NameServer.failing` accepts."""
HUGE_RESPONSE_SIZE = 1000
"""The number of addresses in a huge response: too many for a datagram or a realistic cluster."""

_CONFIG = """
server:
  rundir: "{folder}"
  listen: {address}@53
  user: root
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
database:
  storage: "{folder}"
zone:
  - domain: {zone}
    storage: "{folder}"
    file: "{zone}.zone"
    journal-content: none
    zonefile-load: whole
"""
_ZONE = """
$ORIGIN {zone}.
@ 0 SOA ns root 1 3600 600 86400 0
@ 0 NS ns
ns 0 A 127.0.0.1
"""


class NameServer:
    """Knot DNS on its own host. Call `restore` to start it.

    Args:
      host: The host to run on.
      folder: For its files. The path must be short enough for a Unix socket.
      addresses: The node addresses that it serves when it works.
      stale_addresses: Addresses at which no node runs.
      nursery: The nursery that runs the server.
    """

    def __init__(self, host, folder, addresses, stale_addresses, nursery):
        self._host = host
        self._folder = folder
        self._nursery = nursery
        self._addresses = addresses
        self._stale_addresses = stale_addresses
        self._knot = None
        config = _CONFIG.format(folder=folder, address=host.address, zone=ZONE)
        (folder / "knot.conf").write_text(config)

    async def restore(self):
        """Serve exactly the addresses of the real nodes."""
        await self._serve_addresses(*self._addresses)

    @asynccontextmanager
    async def failing(self, kind):
        """Make the server fail for the duration of the block.

        Args:
          kind: ``empty`` (no addresses), ``nx`` (NXDOMAIN), ``servfail`` (the zone is missing),
            ``huge`` (a thousand bogus addresses before the real ones), ``stale`` (old addresses,
            and one node missing), ``slow`` (responds once a second), ``silent`` (never responds)
            or ``dead`` (not running).
        """
        async with trio.open_nursery() as nursery:
            match kind:
                case "empty":
                    await self._serve('nodes 0 TXT "no address"\n', "NOERROR")
                case "nx":
                    await self._serve("", "NXDOMAIN")
                case "servfail":
                    await self._serve(None, "SERVFAIL")
                case "huge":
                    many = [
                        f"192.0.{2 + index // 250}.{1 + index % 250}"
                        for index in range(HUGE_RESPONSE_SIZE)
                    ]
                    await self._serve_addresses(*many, *self._addresses)
                case "stale":
                    await self._serve_addresses(*self._stale_addresses, *self._addresses[:-1])
                case "slow":
                    nursery.start_soon(self._stutter)
                case "silent":
                    self._knot.freeze()
                case "dead":
                    await self._knot.kill()

            yield
            nursery.cancel_scope.cancel("the fault is over")

        await self.restore()

    async def _stutter(self):
        while True:
            self._knot.freeze()
            await trio.sleep(0.9)
            self._knot.thaw()
            await trio.sleep(0.1)

    async def _serve_addresses(self, *addresses):
        await self._serve("".join(f"nodes 0 A {address}\n" for address in addresses), "NOERROR")

    async def _serve(self, records, expected):
        """Restart with these records (None: no zone file), and wait for the expected rcode."""
        if self._knot is not None:
            await self._knot.kill()
        file = self._folder / f"{ZONE}.zone"
        file.unlink(missing_ok=True)
        if records is not None:
            file.write_text(_ZONE.format(zone=ZONE) + records)

        self._knot = await self._nursery.start(self._run)

        async def is_ready():
            return await trio.to_thread.run_sync(self._query_rcode) == expected

        await until(is_ready)

    async def _run(self, task_status):
        config = self._folder / "knot.conf"
        command = self._host.command(require_program("knotd"), "-c", config)
        async with run_program(*command) as knot:
            task_status.started(knot)
            await knot.end(None, float("inf"))

    def _query_rcode(self):
        """Return the response code of a query, or None if the query fails."""
        with self._host.socket(socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            try:
                query = make_query(QUERY, "A")
                return to_text(udp(query, self._host.address, timeout=1, sock=sock).rcode())
            except OSError, DNSException:
                return None
