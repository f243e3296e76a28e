"""The types that keys may have, and the shard of each key. No version may change that shard."""

from enum import Enum
from hashlib import sha256
from typing import Any, Final, Literal, get_args, get_origin
from uuid import UUID

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._conversion.api import ConversionError, converter_for
from barnacle_trio._conversion.hints import is_subclass, name_of, unwrap
from barnacle_trio.etf import Atom, EncodeError
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._encode import canonical, encode_bare

SHARD_COUNT: Final = 1024
MAX_KEY_BYTES: Final = 1024  # of a key's encoding
_MAX_NESTING: Final = 8  # levels of tuples; an alias can contain itself

# A longer key may be a secret, such as a session token, so only its start is shown.
MAX_SHOWN_KEY_CHARS: Final = 15
_MAX_START_CHARS: Final = 12
_DIGEST_CHARS: Final = 6

# Two values of one of these types are equal exactly if their terms are identical. That is not so
# for 0.0 and -0.0, for times in two zones, or for a record that gains a field in a deployment.
_SCALAR_TYPES: Final = (str, bytes, int, UUID, Atom)


class KeyType:
    """Converts the keys of one `Shards`, and finds their shards. Any thread may use it.

    All methods that take a key or a term raise `ConversionError` if it has the wrong type, or
    exceeds `MAX_KEY_BYTES`.
    """

    def __init__(self, annotation: Any) -> None:
        self._converter = converter_for(annotation, is_strict=True)
        self._structure = _structure_of(annotation)
        if self._structure is None:
            raise ConfigurationError(
                "key_type must be str, bytes, int, UUID, Atom, an Enum, a Literal or a tuple of "
                f"these, got {name_of(annotation)}, whose equal values could get different "
                "owners: use an ID, or the value's text"
            )

    def is_same_as(self, annotation: Any) -> bool:
        """Return whether an annotation has this type, apart from aliases and constraints."""
        return bool(_structure_of(annotation) == self._structure)

    def dump(self, key: Any) -> Any:
        term = self._converter.dump(key)
        _encode(term)
        return term

    def load(self, term: Any) -> Any:
        key = self._converter.load(term)
        self.dump(key)
        return key

    def locate(self, key: Any) -> tuple[int, bytes]:
        """Return a key's shard, and bytes that are equal for two keys exactly if the keys are."""
        encoded = _encode(self._converter.dump(key))
        return shard_of_encoded(encoded), encoded

    def shard_of(self, key: Any) -> int:
        return self.locate(key)[0]

    def decode(self, encoded: bytes) -> Any:
        """Return the key for the bytes of `locate`."""
        return self._converter.load(decode_bare(encoded)[0])


def shard_of_encoded(encoded: bytes) -> int:
    """Return the shard for the bytes of `KeyType.locate`."""
    digest = sha256(encoded).digest()
    return (digest[0] << 8 | digest[1]) % SHARD_COUNT


def describe_key(key: object) -> str:
    """Return the text that stands for a key in logs, errors and the status.

    A long key shows at most its first quarter, and the start of its SHA-256 in hexadecimal. With
    that, an operator can tell keys apart, and check a candidate with ``sha256sum``.
    """
    if isinstance(key, tuple):
        return f"({', '.join(map(describe_key, key))})"
    if isinstance(key, Enum):
        return f"{type(key).__name__}.{key.name}"

    text = key if isinstance(key, str | bytes) else str(key.name if type(key) is Atom else key)
    if len(text) <= MAX_SHOWN_KEY_CHARS:
        return safe_repr(key)

    start = text[: min(len(text) // 4, _MAX_START_CHARS)]
    digest = sha256(text if isinstance(text, bytes) else text.encode(errors="replace"))
    return f"{safe_repr(start)}...#{digest.hexdigest()[:_DIGEST_CHARS]}"


def _encode(term: Any) -> bytes:
    try:
        # A binary has only one encoding, and `canonical` is slow if that looks like a map's.
        encoded = bytes(encode_bare(term)) if type(term) is bytes else canonical(term)
    except EncodeError:  # It exceeds even the limit of a message.
        raise _size_error("far more") from None
    if len(encoded) > MAX_KEY_BYTES:
        raise _size_error(str(len(encoded)))
    return encoded


def _size_error(size: str) -> ConversionError:
    return ConversionError(
        f"expected a key whose encoding has at most {MAX_KEY_BYTES} bytes, got {size}: use an ID "
        "or a hash of the value"
    )


def _structure_of(annotation: Any, depth: int = 0) -> Any:
    """Return a comparable form of a key's type, or None if keys cannot have this type."""
    annotation = unwrap(annotation)
    arguments = get_args(annotation)
    if annotation in _SCALAR_TYPES or is_subclass(annotation, Enum):
        return annotation

    if get_origin(annotation) is Literal:
        # True and 1 are equal, but their terms differ.
        return annotation if len(set(arguments)) == len(arguments) else None

    if get_origin(annotation) is tuple and arguments and depth < _MAX_NESTING:
        items = [item if item is ... else _structure_of(item, depth + 1) for item in arguments]
        return None if None in items else tuple(items)
    return None
