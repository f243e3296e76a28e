"""Fuzz the parsers of port mapper requests and responses."""

from barnacle_trio._base.names import NodeName
from barnacle_trio.epmd import _wire as wire
from tests.fuzz.checks import attempt, sliced

NAME = "app"


def server(data):
    """Apply several requests to one registry. A byte before each selects its chunk size."""
    registry = wire.NameRegistry(wire.MAX_REGISTERED_NAMES, next_creation=0xFFFF_FFFF)
    for part in data.split(b"\xee\xee")[:20]:
        if part:
            _handle_request(registry, part[1:], 1 + part[0])
    for name, entry in [*registry.items()]:
        assert registry.release(name, entry)
    assert not registry


def _handle_request(registry, data, size):
    unchunked = attempt(_read_request, [data])
    request = attempt(_read_request, sliced(data, size))
    # In chunks, a request can be complete before the excess bytes arrive.
    assert unchunked == request or unchunked is None
    if request is None:
        return

    assert 0 < len(request) <= wire.MAX_REQUEST_BYTES
    tag = request[:1]
    rest = request[1:]
    if tag == wire.ALIVE2_REQ:
        if found := attempt(wire.unpack_entry, rest):
            _register(registry, found[0])
    elif tag in (wire.PORT2_REQ, wire.STOP_REQ):
        name = attempt(wire.parse_name, rest)
        assert name is None or name.encode(errors="surrogateescape") == rest.removesuffix(b"\0")


def _read_request(chunks):
    received = b""
    for chunk in chunks:
        received += chunk
        if request := wire.extract_request(received):
            return request
    return None


def _register(registry, entry):
    size_before = len(registry)
    creation = registry.register(entry, entry)
    result, parsed_creation = wire.parse_alive_response(
        wire.encode_alive_response(creation, highest=entry.highest)
    )
    assert (result == 0) == (creation > 0)
    assert len(registry) == size_before + (creation > 0)
    if not creation:
        assert not registry.release(entry.name, entry), "the name belongs to another entry"
        return

    assert 4 <= creation < 1 << 32
    assert parsed_creation == creation or entry.highest < 6
    assert wire.unpack_entry(wire.pack_entry(entry)) == (entry, b"")

    # A registered name can be looked up, and takes one line in the listing.
    assert wire.parse_name(entry.name.encode()) == entry.name
    listing = wire.encode_names_response(4369, registry.values())
    assert listing.count(b"\n") == len(registry)
    names = wire.parse_names_response(listing)
    assert len(names.names) + names.skipped == len(registry)


def client(data):
    """Parse the input as a response to a registration, a lookup and a names request."""
    if attempt(wire.parse_alive_response, data) is not None:
        assert len(data) in (4, 6)

    entry = attempt(wire.parse_port_response, data, name=NAME)
    if entry is not None:
        assert entry.name == NAME
        assert 0 < entry.port < 1 << 16
        assert data.startswith(wire.encode_port_response(entry))  # Some servers send more.

    response = attempt(wire.parse_names_response, data)
    if response is None:
        return
    lines = data[4:].count(b"\n")
    if len(data) > 4 and not data.endswith(b"\n"):
        lines += 1
    assert len(response.names) + response.skipped == lines
    for name, port in response.names.items():
        NodeName(f"{name}@host")
        assert 0 < port < 1 << 16

    entries = [wire.PortEntry(name=name, port=port) for name, port in response.names.items()]
    round_tripped = wire.parse_names_response(wire.encode_names_response(4369, entries))
    assert round_tripped == wire.NamesResponse(response.names, 0)


_ENTRY_HEADER = wire.PortEntry(name=NAME, port=9100)


def server_seeds():
    old = wire.PortEntry(name="old", port=1, highest=5, extra=b"extra")
    requests = [
        wire.encode_request(wire.ALIVE2_REQ, wire.pack_entry(_ENTRY_HEADER)),
        wire.encode_request(wire.ALIVE2_REQ, wire.pack_entry(old)),
        wire.encode_request(wire.PORT2_REQ, NAME.encode()),
        wire.encode_request(wire.STOP_REQ, NAME.encode()),
        *map(wire.encode_request, (wire.NAMES_REQ, wire.DUMP_REQ, wire.KILL_REQ)),
    ]
    encoded = [b"\xff" + request for request in requests]
    combined = b"\xee\xee".join([*encoded, encoded[0], b"\0" + encoded[1][1:]])
    return [*encoded, combined, b"\2" + requests[0]]


def client_seeds():
    return [
        wire.encode_alive_response(77, highest=6),
        wire.encode_alive_response(0, highest=5),
        wire.encode_port_response(_ENTRY_HEADER),
        wire.encode_port_response(wire.PortEntry(name=NAME, port=1, extra=b"extra")),
        wire.encode_port_response(None),
        wire.encode_names_response(4369, [_ENTRY_HEADER, wire.PortEntry(name="b-2", port=65535)]),
        wire.encode_names_response(4369, []),
        bytes(4) + b"name a at port 1\nname a at port 2\nname @ at port 3\nname b at port",
    ]
