"""Fuzz the parsers of DNS responses, hosts files, flags, options and remembered nodes."""

import re
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from types import SimpleNamespace
from unittest.mock import patch

import dns.exception
import dns.message
import dns.name
import dns.rdatatype
import dns.resolver

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.erlang_terms import parse_terms
from barnacle_trio._beam.protocol.frames import MANDATORY_FLAGS, Flag, known_flags, missing_flags
from barnacle_trio._node.config import options as _options
from barnacle_trio._node.config.options import NodeOptions
from barnacle_trio.etf import Atom
from barnacle_trio.strategies._dns.lookup import find_addresses, find_targets
from barnacle_trio.strategies._files import MAX_BAD_LINES
from barnacle_trio.strategies._hosts_file import MAX_HOSTS, parse_hosts
from barnacle_trio.strategies._port_mappers import format_address, is_unusable
from barnacle_trio.strategies._remember import format_memory, parse_memory
from tests.fuzz.checks import attempt

with suppress(ImportError):  # The other targets work without libpq.
    from barnacle_trio.strategies._postgres.service import parse_payload

# -- DNS -----------------------------------------------------------------------------------------

_NAME = dns.name.from_text("app.example.com.")


def dns_answer(data):
    """Check that every host taken from a DNS response is usable in a node name."""
    message = attempt(dns.message.from_wire, data, error=dns.exception.DNSException)
    if not isinstance(message, dns.message.QueryMessage):
        return

    for rdtype, find in (("A", find_addresses), ("AAAA", find_addresses), ("SRV", find_targets)):
        question = (_NAME, dns.rdatatype.from_text(rdtype), dns.rdataclass.IN, message)
        answer = attempt(dns.resolver.Answer, *question, error=dns.exception.DNSException)
        if answer is None:
            continue
        lookup = SimpleNamespace(records=list(answer.rrset or ()))
        hosts, skipped = find(lookup)
        assert len(hosts) + len(skipped) <= len(lookup.records)
        for host in hosts:
            NodeName(f"app@{host}")
            assert host == host.lower()
            with suppress(ValueError):
                assert not is_unusable(ip_address(host.partition("%")[0]))


def addresses(data):
    """Check that a formatted address parses back to the same address, unless it has a zone."""
    data = data[:64]
    for size, kind in ((4, IPv4Address), (16, IPv6Address)):
        for offset in range(0, len(data) - size + 1, size):
            address = kind(data[offset : offset + size])
            text = format_address(address)
            NodeName(f"app@{text}")
            if "%" not in text:
                assert ip_address(text) == address
            is_unusable(address)


def _message(*records):
    lines = "\n".join(f"{name} 30 IN {rdtype} {text}" for name, rdtype, text in records)
    found = dns.message.from_text(
        f"id 1\nopcode QUERY\nrcode NOERROR\nflags QR AA RD\n;QUESTION\n{_NAME} IN A\n"
        f";ANSWER\n{lines}\n",
        one_rr_per_rrset=True,  # The order within one set would be random.
    )
    return found.to_wire()


def dns_seeds():
    name = str(_NAME)
    addresses = [(name, "A", f"10.0.0.{number}") for number in (1, 2, 3)]
    ipv6 = [(name, "AAAA", text) for text in ("fdaa:0:1::3", "::ffff:1.2.3.4", "ff02::1", "::")]
    alias = [(name, "CNAME", "other.example.com."), ("other.example.com.", "A", "10.0.0.9")]
    # Another domain prevents name compression, which differs between versions of dnspython.
    targets = [(name, "SRV", f"0 0 1 {text}") for text in ("App-1.example.org.", ".", "10.0.0.1.")]
    unusable = [(name, "A", f"{number}.0.0.0") for number in (0, 224)]
    unusable.append((name, "A", "255.255.255.255"))
    loop = [(name, "CNAME", "b.example.com."), ("b.example.com.", "CNAME", name)]
    return [_message(*records) for records in (addresses, ipv6, alias, targets, unusable, loop, [])]


def address_seeds():
    texts = ("fdaa:0:1::3", "::ffff:1.2.3.4", "fe80:5::1", "::1", "::2")
    return [IPv6Address(text).packed for text in texts] + [bytes([127, 0, 0, 1]), bytes(16)]


# -- `.hosts.erlang` -----------------------------------------------------------------------------


def hosts_file(data):
    """Check that any file yields valid hosts and a bounded list of bad lines."""
    found = parse_hosts(data.decode("utf-8", "replace"))
    lines = len(re.split(rb"\r\n|\r|\n", data))
    assert len(found.hosts) <= MAX_HOSTS
    assert len(found.bad) <= MAX_BAD_LINES + 1
    assert [number for number, _ in found.bad] == sorted(number for number, _ in found.bad)
    assert all(1 <= number <= lines and len(reason) < 200 for number, reason in found.bad)
    for host in found.hosts:
        NodeName(f"n@{host}")

    quoted = [re.sub(r"(['\\])", r"\\\1", host) for host in found.hosts]
    round_tripped = parse_hosts("".join(f"'{host}'.\n" for host in quoted))
    assert round_tripped.hosts == found.hosts
    assert not round_tripped.bad


def hosts_seeds():
    return [
        b"'a.example.com'.\n'b.example.com'.\n% a comment\nlocalhost.\n",
        b"'10.0.0.1'. 'fdaa:0:1::3'.\n''.\n",
        b"\"a.example.com\".\nb.example.com.\n'c d'.\n[].\n",
        b"'a\\x{62}c'.\n'a\\142'.\n'\\^a'.\n'\\x41'.\n'a\\'b'.\n",
        b"\xff\xfe'a'.",
        b"after.\nend.\nok.'never closed",
        b"\r\n'a'.\r\n'b' % behind\n.\n",
    ]


# -- flags and options ---------------------------------------------------------------------------


def flags(data):
    """Parse any 64-bit set of capability flags."""
    bits = int.from_bytes(data[:8])
    kept = known_flags(bits)
    assert known_flags(kept) == kept
    assert int(kept) & ~bits == 0
    missing = missing_flags(bits)
    if bits & Flag.MANDATORY_25_DIGEST:
        assert not missing
    assert bool(missing) == bool(MANDATORY_FLAGS & ~kept and not kept & Flag.MANDATORY_25_DIGEST)
    assert all(Flag[name] in MANDATORY_FLAGS for name in missing)


def flag_seeds():
    flag_sets = (
        0xD07DF7FBD,
        int(MANDATORY_FLAGS),
        0,
        (1 << 64) - 1,
        int(Flag.MANDATORY_25_DIGEST),
        1 << 63,
    )
    return [bits.to_bytes(8) for bits in flag_sets]


def erl_flags(data):
    """Parse node options from the three environment variables, separated by NUL bytes."""
    texts = [part.decode("utf-8", "surrogateescape") for part in data.split(b"\0", 2)]
    variables = ("ERL_AFLAGS", "ERL_FLAGS", "ERL_ZFLAGS")
    environ = dict(zip(variables, (text.replace("\0", "") for text in texts), strict=False))
    with (
        patch.object(_options, "_short_host", lambda: "here"),
        patch.object(_options, "_long_host", lambda: "here.example.com"),
    ):
        try:
            options = NodeOptions.from_erl_flags(environ)
        except ConfigurationError as error:
            str(error).encode("utf-8", "surrogateescape")
            return

    NodeName(options.name)
    if isinstance(options.cookie, str) and len(options.cookie) > 7:
        assert options.cookie not in repr(options).replace(options.name, "")
    if options.listen_ports is not None:
        first, last = options.listen_ports
        assert 0 <= first <= last <= 65535
    if options.listen_host is not None:
        ip_address(options.listen_host)
    assert options.tls is ("tls" in options.proto_dist)


def erl_flag_seeds():
    return [
        b"-name app@10.0.0.1 -setcookie secret",
        b"\0-sname app -setcookie other@b cookie -hidden\0-kernel inet_dist_listen_min 9100",
        b"-name 'a b'@c \"quo'ted\" back\\slash\0-extra -name x@y\0+P 5 -- plain",
        b"-name a@b -kernel inet_dist_listen_min 1 inet_dist_listen_max 2 "
        b"inet_dist_use_interface {127,0,0,1}",
        b"-name a@fdaa:0:1::3 -proto_dist inet6_tls -ssl_dist_optfile /etc/ssl_dist.conf",
        b"-kernel inet_dist_use_interface {0,0,0,0,0,0,0,1} -name a@b -start_epmd false "
        b"-erl_epmd_port 9100",
        b"-name a -hidden true -dist_listen false",
    ]


def erlang_terms(data):
    """Parse a TLS options file."""
    text = data.decode("utf-8", "replace")
    terms = attempt(parse_terms, text, error=ValueError, limit=200)
    repr(terms)
    for term in _walk(terms or []):
        assert type(term) in (Atom, str, bytes, int, list, tuple)


def _walk(term):
    yield term
    if isinstance(term, list | tuple):
        for element in term:
            yield from _walk(element)


def erlang_term_seeds():
    return [
        b'[{server, [{certfile, "/etc/cert.pem"}, {verify, verify_peer}, {depth, 3}]},\n'
        b' {client, [{cacertfile, <<"/etc/ca.pem">>}, {fail_if_no_peer_cert, true}]}].',
        b'% nothing\n\'quoted \\x{2603}\'. -5. []. {}. "a\\nb". <<""/utf8>>.',
        b"[[[[{a,[{b}]}]]]].",
        b"[a|b]. 16#ff. 1.5. $a.",
    ]


# -- remembered nodes, Postgres - ----------------------------------------------------------------


def memory_file(data):
    """Check that a valid file of remembered nodes round-trips."""
    nodes = attempt(parse_memory, data, error=ValueError)
    assert nodes is None or parse_memory(format_memory(nodes)) == nodes


def memory_seeds():
    nodes = {NodeName("a@10.0.0.7"): 1_767_225_600, NodeName("b@fdaa::1"): 0}
    return [format_memory(nodes), format_memory({}), b'{"version": 2}', b'{"version":1,"nodes":[]}']


def postgres_payload(data):
    """Parse the payload of a Postgres notification."""
    name = parse_payload(data)
    assert name is None or NodeName(name) == name


def payload_seeds():
    return [b"heartbeat::a@127.0.0.1", b"a@127.0.0.1", b"goodbye::a@b", b"a@b,c@d"]
