"""Which chains are trusted, if certificates come from an intermediate authority."""

from datetime import timedelta

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from barnacle_trio import HandshakeRefused
from tests.support.tls_lab import LONG_AGO, YESTERDAY, Lab, open_tls_pair

pytestmark = pytest.mark.real_time

NEXT_YEAR = YESTERDAY + timedelta(days=365)


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)


def reissue(authority, signer, *, end=NEXT_YEAR, constraints=None, is_authority=True):
    """Return the certificate of an authority as PEM, with other properties."""
    old = x509.load_pem_x509_certificate(authority.cert_pem.bytes())
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), old.serial_number)
    builder = builder.not_valid_before(LONG_AGO).not_valid_after(end)
    builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
    if constraints is not None:
        builder = builder.add_extension(constraints, critical=True)
    key = load_pem_private_key(signer.private_key_pem.bytes(), None)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


async def connect(lab, certificate, *trusted):
    lab.ca_file.write_bytes(b"".join(trusted))
    tls = lab.write(certificate, check_name="any")
    async with open_tls_pair(tls, tls) as (one, other):
        await one.connect(other.name)
        assert one.nodes.value == {other.name}


async def test_issuing_authority_is_enough(lab):
    issuing = lab.ca.create_child_ca()
    await connect(lab, issuing.issue_cert("a.example"), issuing.cert_pem.bytes())


async def test_sibling_of_the_issuing_authority_is_not_trusted(lab):
    certificate = lab.ca.create_child_ca().issue_cert("a.example")
    with pytest.raises(HandshakeRefused, match="issuer certificate"):
        await connect(lab, certificate, lab.ca.create_child_ca().cert_pem.bytes())


async def test_expired_issuing_authority_is_refused(lab):
    issuing = lab.ca.create_child_ca()
    with pytest.raises(HandshakeRefused, match="expired"):
        await connect(lab, issuing.issue_cert("a.example"), reissue(issuing, lab.ca, end=YESTERDAY))


ONLY_B = x509.NameConstraints([x509.DNSName("b.example")], None)
OTHER_ROOT = trustme.CA()


@pytest.mark.parametrize(
    ("make_root", "reason"),
    [
        (lambda root: reissue(root, root, end=YESTERDAY), "expired"),
        (lambda root: reissue(root, root, constraints=ONLY_B), "permitted subtree violation"),
        (lambda _: OTHER_ROOT.cert_pem.bytes(), "issuer certificate"),
        (lambda _: reissue(OTHER_ROOT, OTHER_ROOT, is_authority=False), "issuer certificate"),
    ],
    ids=["expired", "name constraints", "replaced", "replaced by a self-signed leaf"],
)
async def test_root_beside_the_issuing_authority_still_counts(lab, make_root, reason):
    issuing = lab.ca.create_child_ca()
    certificate = issuing.issue_cert("a.example")
    await connect(lab, certificate, issuing.cert_pem.bytes(), reissue(lab.ca, lab.ca))
    with pytest.raises(HandshakeRefused, match=reason):
        await connect(lab, certificate, issuing.cert_pem.bytes(), make_root(lab.ca))


async def test_error_names_a_missing_intermediate(lab):
    certificate = lab.ca.create_child_ca().issue_cert("a.example")
    del certificate.cert_chain_pems[1:]
    with pytest.raises(HandshakeRefused, match="Add any intermediate certificates"):
        await connect(lab, certificate, lab.ca.cert_pem.bytes())
