"""Test certificate authorities, and the flags that make BEAM nodes use their certificates."""

import datetime
import ipaddress
from contextlib import asynccontextmanager
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from barnacle_trio import TlsOptions, open_node
from barnacle_trio._beam.connections import connection
from barnacle_trio.epmd import lookup
from tests.support.beam import COOKIE, unique

LONG_AGO = datetime.datetime(2001, 1, 1, tzinfo=datetime.UTC)
YESTERDAY = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)

SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT_AUTH = ExtendedKeyUsageOID.CLIENT_AUTH

# These options make BEAM nodes renew their keys often, not only after millions of messages.
REKEY_OPTIONS = {"tlsv1.2": ", {renegotiate_at, 20}", "tlsv1.3": ", {key_update_at, 20000}"}

# Preloads the TLS modules in a BEAM node. Otherwise its first connection loads them, and on a busy
# machine that takes most of the 7 s allowed for a handshake.
LOAD_TLS = """
[begin
    application:load(Each),
    {ok, Modules} = application:get_key(Each, modules),
    code:ensure_modules_loaded(Modules)
 end || Each <- [crypto, asn1, public_key, ssl]]
"""


class Lab:
    """A certificate authority that writes its certificates into a folder."""

    def __init__(self, folder):
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.ca = trustme.CA()
        self.ca_file = folder / "ca.pem"
        self.ca.cert_pem.write_to_path(str(self.ca_file))

    def options(self, *names, file="node", **options):
        """Issue a certificate with trustme, by default for 127.0.0.1, and return options for it."""
        return self.write(self.ca.issue_cert(*(names or ("127.0.0.1",))), file, **options)

    def for_erlang(self, *addresses, file="both", **options):
        """Like `options`, but also list the addresses as DNS names, where Erlang looks for them."""
        addresses = addresses or ("127.0.0.1",)
        cert, key = special_cert(self.ca, dns=addresses, addresses=addresses)
        return self.write_pem(cert, key, file, **options)

    def write(self, cert, file="node", **options):
        """Write a certificate and its key to separate files, replacing any older ones."""
        chain = b"".join(blob.bytes() for blob in cert.cert_chain_pems)
        return self.write_pem(chain, cert.private_key_pem.bytes(), file, **options)

    def write_pem(self, chain, key, file="node", **options):
        cert_file = self.folder / f"{file}.pem"
        key_file = self.folder / f"{file}.key"
        for path, content in ((cert_file, chain), (key_file, key)):
            temporary = path.with_suffix(".draft")
            temporary.write_bytes(content)
            temporary.replace(path)
        return TlsOptions(cert_file, key_file, **{"ca": self.ca_file, **options})

    def special(self, file="special", **properties):
        """Issue a certificate that trustme cannot make. See `special_cert`."""
        cert, key = special_cert(self.ca, **properties)
        return self.write_pem(cert, key, file)

    def encrypted(self, secret, **options):
        """Issue a certificate for 127.0.0.1 with an encrypted key."""
        key = ec.generate_private_key(ec.SECP256R1())
        cert, _ = special_cert(self.ca, addresses=["127.0.0.1"], key=key)
        options = {"password": secret, **options}
        return self.write_pem(cert, pem(key, secret.encode()), "encrypted", **options)

    def flags(self, tls, *, versions=(), verify=True, client_cert=True, renew_keys=True):
        """Return the flags for a BEAM node that uses the same certificate in both roles."""
        kind = "-".join(
            [Path(tls.cert).stem, *versions, f"{verify:d}{client_cert:d}{renew_keys:d}"]
        )
        optfile = self.folder / f"{kind}.conf"
        # In Erlang's strings, a backslash starts an escape.
        cert, key, ca = (Path(path).as_posix() for path in (tls.cert, tls.key, tls.ca))
        cert_options = f'{{certfile, "{cert}"}}, {{keyfile, "{key}"}}'
        common = f'{{cacertfile, "{ca}"}}'
        common += ", {verify, verify_peer}" if verify else ", {verify, verify_none}"
        if versions:
            common += f", {{versions, [{', '.join(f'{version!r}' for version in versions)}]}}"
        if renew_keys:
            common += "".join(REKEY_OPTIONS[version] for version in versions)
        require_cert = ", {fail_if_no_peer_cert, true}" if verify else ""
        client_options = f"{cert_options}, " if client_cert else ""
        optfile.write_text(
            f"[{{server, [{cert_options}, {common}{require_cert}]}},\n"
            f" {{client, [{client_options}{common}]}}].\n"
        )
        loading = ("-eval", " ".join(LOAD_TLS.split()))
        return ("-proto_dist", "inet_tls", "-ssl_dist_optfile", str(optfile), *loading)


def special_cert(
    ca,
    *,
    dns=(),
    addresses=(),
    usage=(SERVER_AUTH, CLIENT_AUTH),
    not_before=LONG_AGO,
    not_after=datetime.datetime(3000, 1, 1, tzinfo=datetime.UTC),
    self_signed=False,
    key=None,
):
    """Return a certificate with exactly the given properties, and its key, both as PEM."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "tests")])
    authority = x509.load_pem_x509_certificate(ca.cert_pem.bytes())
    names = [x509.DNSName(name) for name in dns]
    names += [x509.IPAddress(ipaddress.ip_address(address)) for address in addresses]
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if self_signed else authority.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(list(usage)), critical=True)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    signer = key
    if not self_signed:
        signer = load_pem_private_key(ca.private_key_pem.bytes(), None)
    cert = builder.sign(signer, hashes.SHA256())
    return cert.public_bytes(Encoding.PEM), pem(key)


def pem(key, password=None):
    encryption = NoEncryption() if password is None else BestAvailableEncryption(password)
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption)


@asynccontextmanager
async def open_tls_pair(dialling, dialled, **options):
    """Open two nodes with the given TLS options. They are not connected yet."""
    async with (
        open_node(unique("dialling"), cookie=COOKIE, tls=dialling, **options) as one,
        open_node(unique("dialled"), cookie=COOKIE, tls=dialled, **options) as other,
    ):
        yield one, other


def read_single_bytes(monkeypatch):
    """Make new connections read one byte at a time, which splits each record at every byte."""
    monkeypatch.setattr(connection, "RECEIVE_SIZE", 1)
    monkeypatch.setattr(connection, "MAX_RECEIVE_SIZE", 1)


async def port_of(node):
    entry = await lookup(node.name.basename, "127.0.0.1")
    assert entry is not None
    return entry.port
