"""A *receipt* is the stored outcome of a call, which a repeat gets instead of running."""

from dataclasses import replace
from hashlib import sha256
from typing import Any, NamedTuple

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._calls.jobs.protocol import ERROR, OK, Payload, payload_term
from barnacle_trio._calls.remote.function import Definition
from barnacle_trio._calls.remote.protocol import CALL_ID, IDEMPOTENCY_KEY
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import decode, encode
from barnacle_trio.etf._encode import canonical
from barnacle_trio.etf._errors import NO_LIMITS
from .databases.interface import DAY
from .states import MAX_BYTES

KEY_LIFETIME = 7 * DAY
CALL_ID_LIFETIME = DAY


class Receipt(NamedTuple):
    """Where the outcome of a call belongs.

    ``id`` has a fixed size, whatever the caller has sent. ``digest`` stands for the function and
    the arguments. It is empty if ``retries`` have made the id, which no other call can then have.
    """

    id: bytes
    digest: bytes = b""

    @staticmethod
    def of(definition: Definition, request: dict[Any, Any]) -> Receipt | None:
        """Return None if nothing identifies the call. Raise an error for an invalid key."""
        if IDEMPOTENCY_KEY in request:
            key = request[IDEMPOTENCY_KEY]
            if type(key) is not bytes or not key:
                raise ConfigurationError("idempotency_key must be a string that is not empty")
            terms, keywords = definition.signature.by_name(request)
            call = (definition.name, terms[1:], keywords)
            digest = sha256(canonical(call, NO_LIMITS, NO_LIMITS.max_depth)).digest()
            return Receipt(sha256(b"key " + key).digest(), digest)

        call_id = request.get(CALL_ID)
        return Receipt(sha256(b"call " + call_id).digest()) if type(call_id) is bytes else None

    @property
    def is_explicit(self) -> bool:
        return bool(self.digest)

    @property
    def lifetime(self) -> float:
        return KEY_LIFETIME if self.is_explicit else CALL_ID_LIFETIME

    def encode(self, outcome: Payload | Failure) -> bytes:
        """Raise `ConversionError` if the outcome is too large."""
        if isinstance(outcome, Failure):
            bare = replace(outcome, frames=(), cause=None, members=())
            data = encode((self.digest, ERROR, bare.to_term()))
        else:
            data = encode((self.digest, OK, payload_term(outcome)), limits=NO_LIMITS)
        if len(data) > MAX_BYTES:
            raise ConversionError(
                f"the result has {len(data)} bytes, and one that is kept for a repeat may have "
                f"{MAX_BYTES}, so nothing has changed: return less, or make the call without "
                "retries and idempotency_key"
            )
        return data

    def decode(self, data: bytes) -> Payload | Failure:
        """Return the outcome for a repeat."""
        digest, status, term = decode(data)
        if digest != self.digest:
            error = ValueError(
                "an earlier call with this idempotency_key has run, with another function or other "
                "arguments, so this one has not. If it is the same request, as after a deployment "
                "that has added a field, it is done. A new request needs a new idempotency_key"
            )
            return replace(Failure.capture(error), exception=None)  # It is the caller's mistake.
        return encode(term) if status is OK else Failure.from_term(term) or Failure("", "")
