"""Identifies locks and global names, whose names can be any term."""

from hashlib import sha256
from typing import Any

from barnacle_trio.etf import Atom
from barnacle_trio.etf._encode import canonical

# Longer keys are replaced by their digest, so that peers cannot exhaust memory.
MAX_KEY_BYTES = 64

# The name of the OTP module, and also the resource of the names lock.
GLOBAL = Atom("global")
# The registered name of that module's process on each node.
GLOBAL_NAME_SERVER = Atom("global_name_server")

# Identifies a resource, requester or name. Keys are equal if Erlang considers the terms identical.
type Key = bytes


def term_key(term: Any) -> Key:
    """Return bytes that identify a term, for use as a dict key.

    Raises `EncodeError` if the term is invalid, too large or too deeply nested.
    """
    return encoded_key(canonical(term))


def encoded_key(encoded: bytes) -> Key:
    """Like `term_key`, but for a term that is already in its canonical encoding."""
    if len(encoded) <= MAX_KEY_BYTES:
        return encoded
    return b"sha256" + sha256(encoded).digest()


NAMES_LOCK = term_key(GLOBAL)
