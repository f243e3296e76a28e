"""The fuzz targets by name. Import this only after `atheris` has installed its import hooks."""

from collections import namedtuple

from tests.fuzz import (
    compiled,
    epmd,
    frames,
    gossip,
    handshake,
    kubernetes,
    names,
    parts,
    records,
    terms,
)

Target = namedtuple("Target", ["one_input", "seeds"])
"""``one_input`` raises only if it finds a bug. ``seeds`` returns the initial corpus."""

PARSERS = {
    "terms": {
        "etf": Target(terms.complete, terms.complete_seeds),
        "etf_bounded": Target(terms.bounded, terms.bounded_seeds),
        "etf_bare": Target(terms.bare, terms.bare_seeds),
        "etf_compressed": Target(terms.compressed, terms.compressed_seeds),
    },
    "terms, compiled": {"compiled_codec": Target(compiled.codecs, compiled.codec_seeds)},
    "terms in parts, compiled": {
        "compiled_parts": Target(parts.encoding, parts.encoding_seeds),
        "compiled_split": Target(parts.decoding, parts.decoding_seeds),
    },
    "records, compiled": {"compiled_records": Target(records.one_input, records.seeds)},
    "messages, compiled": {
        "compiled_delivery": Target(compiled.deliveries, compiled.delivery_seeds),
    },
    "frames and control messages": {
        "frames": Target(frames.stream, frames.stream_seeds),
        "control": Target(frames.message, frames.message_seeds),
        "fragments": Target(frames.fragment_stream, frames.fragment_seeds),
    },
    "handshake, accepting": {"acceptor": Target(handshake.acceptor, handshake.acceptor_seeds)},
    "handshake, dialling": {"initiator": Target(handshake.initiator, handshake.initiator_seeds)},
    "port mapper server": {"epmd_server": Target(epmd.server, epmd.server_seeds)},
    "port mapper client": {"epmd_client": Target(epmd.client, epmd.client_seeds)},
    "gossip": {"gossip": Target(gossip.one_input, gossip.seeds)},
    "DNS": {
        "dns": Target(names.dns_answer, names.dns_seeds),
        "addresses": Target(names.addresses, names.address_seeds),
    },
    "hosts files": {"hosts_file": Target(names.hosts_file, names.hosts_seeds)},
    "flags": {
        "flags": Target(names.flags, names.flag_seeds),
        "erl_flags": Target(names.erl_flags, names.erl_flag_seeds),
    },
    "other parsers": {
        "erlang_terms": Target(names.erlang_terms, names.erlang_term_seeds),
        "memory_file": Target(names.memory_file, names.memory_seeds),
        "postgres": Target(names.postgres_payload, names.payload_seeds),
        "kube_objects": Target(kubernetes.objects, kubernetes.object_seeds),
        "kube_page": Target(kubernetes.page, kubernetes.page_seeds),
        "kube_watch": Target(kubernetes.watch, kubernetes.watch_seeds),
    },
}
"""The targets of each parser. In CI, they share that parser's time."""
TARGETS = {name: target for group in PARSERS.values() for name, target in group.items()}
