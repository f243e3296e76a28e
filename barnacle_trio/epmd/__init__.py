"""The Erlang port mapper (epmd): a client, registrations, and a server."""

# for a node  `_mapper.py` is the interface; `_lookups.py` shares the lookups at one host
# the client  `_client.py`
# the server  `_server.py`; `_embedded.py` runs it inside a program, and `__main__.py` as a process;
#             `_recovery.py` decides how long a new one expects its predecessor's nodes
# both sides  `_wire.py` has the wire format

import typing

from barnacle_trio._base import exports as _exports

if typing.TYPE_CHECKING:
    from barnacle_trio.epmd._client import Registration as Registration
    from barnacle_trio.epmd._client import lookup as lookup
    from barnacle_trio.epmd._client import names as names
    from barnacle_trio.epmd._client import open_registration as open_registration
    from barnacle_trio.epmd._mapper import Epmd as Epmd
    from barnacle_trio.epmd._mapper import FixedPort as FixedPort
    from barnacle_trio.epmd._mapper import PortMapper as PortMapper
    from barnacle_trio.epmd._server import serve_epmd as serve_epmd
    from barnacle_trio.epmd._wire import PortEntry as PortEntry
else:
    # These exports are lazy because `python -m barnacle_trio.epmd` must start quickly.
    __getattr__, __dir__ = _exports.lazy_exports(
        __name__,
        {
            "._client": "Registration lookup names open_registration",
            "._mapper": "Epmd FixedPort PortMapper",
            "._server": "serve_epmd",
            "._wire": "PortEntry",
        },
    )
