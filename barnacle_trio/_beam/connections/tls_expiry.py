"""Reads when a node's certificates expire, and decides when to warn of it."""

import math
import re
import ssl
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from barnacle_trio._base.validation import wrap_file_errors
from .tls_options import FilePath, TlsOptions

# The warning starts this long before the end, or at this fraction of the lifetime if that is less.
MAX_WARNING_PERIOD = timedelta(days=14)
WARNING_FRACTION = 0.1

_PEM_CERTIFICATE = re.compile(f"{ssl.PEM_HEADER}.*?{ssl.PEM_FOOTER}", re.DOTALL)
_DER_SEQUENCE = 0x30
_DER_UTC_TIME = 0x17


class Validity(NamedTuple):
    """The period in which a certificate is valid. ``label`` refers to it in messages."""

    label: str
    start: datetime
    end: datetime

    @property
    def warn_from(self) -> datetime:
        return self.end - min(MAX_WARNING_PERIOD, (self.end - self.start) * WARNING_FRACTION)


def expiry_warning(validities: Iterable[Validity], now: datetime) -> str | None:
    """Describe the first certificate to expire among those that are due, or return None."""
    due = (validity for validity in validities if now >= validity.warn_from)
    first = min(due, key=attrgetter("end"), default=None)
    if first is None:
        return None

    subject = first.label
    date = f"{first.end:%Y-%m-%d %H:%M} UTC"
    remedy = "Replace the file; no restart is needed"
    if now > first.end:
        return f"{subject} expired on {date}, so peers refuse new connections. {remedy}"

    days = math.ceil((first.end - now) / timedelta(days=1))
    return (
        f"{subject} expires within {f'{days} days' if days > 1 else 'a day'}, on {date}. {remedy}"
    )


def peer_validity(peer: str, certificate: Mapping[str, Any]) -> Validity:
    """Return the validity period of a certificate from ``getpeercert``."""
    start, end = (
        datetime.fromtimestamp(ssl.cert_time_to_seconds(certificate[field]), UTC)
        for field in ("notBefore", "notAfter")
    )
    return Validity(f"the certificate of {peer}", start, end)


def read_validities(options: TlsOptions) -> list[Validity]:
    """Return the validity periods that the node's connections depend on. This blocks."""
    validities = list(_read_file(options.cert))
    if options.client_cert is not None:
        validities += _read_file(options.client_cert)
    if options.ca is not None and options.verify:
        # An old authority often stays in the file beside its successor.
        validities += sorted(_read_file(options.ca), key=attrgetter("end"))[-1:]
    return validities


def _read_file(path: FilePath) -> Iterator[Validity]:
    with wrap_file_errors(path):
        text = Path(path).read_text(encoding="latin-1")

    for pem in _PEM_CERTIFICATE.findall(text):
        with suppress(ValueError, IndexError):  # Only OpenSSL decides whether a file is usable.
            yield Validity(f"a certificate in {path}", *_parse_dates(ssl.PEM_cert_to_DER_cert(pem)))


def _parse_dates(der: bytes) -> tuple[datetime, datetime]:
    """Return a certificate's ``notBefore`` and ``notAfter`` (RFC 5280, section 4.1).

    The `ssl` module decodes only a certificate that it has verified, and so no expired one.
    """
    [(_, certificate)] = _elements(der)
    (_, signed_part), *_ = _elements(certificate)
    sequences = [content for tag, content in _elements(signed_part) if tag == _DER_SEQUENCE]
    _algorithm, _issuer, validity, *_ = sequences
    start, end = (_parse_time(tag, content.decode()) for tag, content in _elements(validity))
    return start, end


def _parse_time(tag: int, text: str) -> datetime:
    if tag == _DER_UTC_TIME:  # The year has two digits, and is between 1950 and 2049.
        text = ("19" if text >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%S%z")


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each of several consecutive DER elements."""
    while der:
        tag, length, start = der[0], der[1], 2
        if length & 0x80:  # The lower bits give the size of the length.
            start += length & 0x7F
            length = int.from_bytes(der[2:start])
        yield tag, der[start : start + length]
        der = der[start + length :]
