"""Tests for the arguments of `kubernetes`, and for how a pod finds and verifies its API server."""

import os
import ssl
import sys
import textwrap

import pytest

from barnacle_trio import ConfigurationError, kubernetes
from barnacle_trio.strategies._kubernetes import access as access_module
from barnacle_trio.strategies._kubernetes import files
from barnacle_trio.strategies._kubernetes.access import in_pod, read_service_account
from tests.support import kube_config
from tests.support.kube_config import (
    ADMIN_TOKEN,
    AUTHORITY,
    SECRET,
    certificate_user,
    data,
    read,
    refused,
)
from tests.support.kube_fake import open_fake_kube, pods, strategy_of, write_kubeconfig
from tests.support.platforms import WINDOWS
from tests.support.scale import count_descriptors
from tests.support.strategies import LOCAL

HOST, PORT, HTTPS = (f"KUBERNETES_SERVICE_{suffix}" for suffix in ("HOST", "PORT", "PORT_HTTPS"))
ENVIRON = {HOST: "10.0.0.1", PORT: "443"}


@pytest.fixture
def account(tmp_path):
    folder = tmp_path / "account"
    folder.mkdir()
    (folder / "token").write_text(f"{SECRET}\n")
    (folder / "ca.crt").write_text(AUTHORITY.pem)
    (folder / "namespace").write_text("default")
    return folder


@pytest.mark.parametrize(
    ("environ", "server"),
    [
        (ENVIRON, "https://10.0.0.1:443"),
        ({**ENVIRON, PORT: "6443", HTTPS: "443"}, "https://10.0.0.1:6443"),
        ({**ENVIRON, PORT: "", HTTPS: "444"}, "https://10.0.0.1:444"),
        ({HOST: "fd00::1", HTTPS: "443"}, "https://[fd00::1]:443"),
        ({**ENVIRON, HOST: "[fd00::1]"}, "https://[fd00::1]:443"),
    ],
)
async def test_service_account(account, environ, server):
    access = await read_service_account(account, environ)
    assert (access.server, access.namespace, access.token) == (server, "default", SECRET)
    assert SECRET not in repr(access)
    assert access.tls.get_ca_certs(binary_form=True) == [ssl.PEM_cert_to_DER_cert(AUTHORITY.pem)]
    assert access.tls.verify_mode is ssl.CERT_REQUIRED
    assert access.tls.check_hostname


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("token", "", "contains no token"),
        ("token", f"{SECRET}\nX-Evil: yes", "contains no token"),
        ("token", f"{SECRET}é", "contains no token"),
        ("token", SECRET * 100_000, "it is longer than 1048576 bytes"),
        ("namespace", "../secrets", "'../secrets' is not a valid namespace name"),
        ("namespace", "", "is not a valid namespace name: pass namespace=..."),
    ],
)
async def test_invalid_service_account(account, name, content, reason):
    (account / name).write_text(content, encoding="utf-8")
    assert reason in await refused(read_service_account(account, ENVIRON))


@pytest.mark.parametrize("name", ["token", "ca.crt", "namespace"])
async def test_missing_service_account_file(account, name):
    path = account / name
    path.unlink()
    message = await refused(read_service_account(account, ENVIRON))
    assert f"{path}: No such file" in message
    if not WINDOWS:
        os.mkfifo(path)
        message = await refused(read_service_account(account, ENVIRON))
        assert "it is not a regular file" in message


@pytest.mark.parametrize("namespace", [None, "default"])
async def test_unmounted_service_account_names_the_cause(tmp_path, monkeypatch, namespace):
    folder = tmp_path / "serviceaccount"
    monkeypatch.setattr(access_module, "SERVICE_ACCOUNT", str(folder))
    message = await refused(read_service_account(folder, ENVIRON, namespace))
    assert f"{folder / 'token'}: No such file" in message
    assert "set `automountServiceAccountToken: true` in the pod's spec" in message
    assert "namespace=" not in message


async def test_automount_is_not_blamed_for_other_errors(account, tmp_path, monkeypatch):
    monkeypatch.setattr(access_module, "SERVICE_ACCOUNT", str(account))
    message = await refused(read_service_account(tmp_path / "misspelt", ENVIRON))
    assert message == f"{tmp_path / 'misspelt' / 'token'}: No such file or directory"
    (account / "token").write_text("")
    message = await refused(read_service_account(account, ENVIRON))
    assert message == f"{account / 'token'} contains no token"


async def test_pod_prefers_service_account(kube, account, tmp_path, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(write_kubeconfig(kube, tmp_path)))
    monkeypatch.setenv(HOST, "127.0.0.1")
    monkeypatch.setenv(PORT, str(kube.port))
    (account / "namespace").unlink()
    message = await refused(pods(service_account=account)(LOCAL))
    assert f"{account / 'namespace'}: No such file" in message
    assert "pass namespace=..." in message
    for options in (
        {"service_account": account, "namespace": "default"},
        {"kubeconfig": tmp_path / "kubeconfig"},
        {"context": "dev"},
    ):
        assert await pods(**options)(LOCAL) == {"my_app@10.0.0.7"}
    assert [request.token for request in kube.requests] == [SECRET, ADMIN_TOKEN, ADMIN_TOKEN]


@pytest.mark.parametrize(
    "environ",
    [{}, {HOST: ""}, {HOST: "", PORT: "443"}, {HOST: "10.0.0.1"}, {HOST: "10.0.0.1", PORT: ""}],
)
async def test_kubeconfig_is_used_outside_pod(kube, account, tmp_path, monkeypatch, environ):
    assert not in_pod(environ)
    for name in (HOST, PORT, HTTPS):
        monkeypatch.delenv(name, raising=False)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("KUBECONFIG", str(write_kubeconfig(kube, tmp_path)))
    assert await pods(service_account=account)(LOCAL) == {"my_app@10.0.0.7"}
    monkeypatch.setenv("KUBECONFIG", f"{tmp_path}/none")
    message = await refused(pods(service_account=account)(LOCAL))
    assert "this is not a pod" in message
    assert "none: No such file" in message


PEM = AUTHORITY.pem
DER = ssl.PEM_cert_to_DER_cert(PEM)
BODY = PEM.split("-----")[2]
OPENSSL = "Certificate:\n    Data:\n        Version: 3 (0x2)\n"  # As from `openssl x509 -text`.
BROKEN = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n"


@pytest.mark.parametrize(
    "form",
    [
        f"Prüfstelle\n{PEM}".encode("latin-1"),
        PEM.replace("\n", "\r\n").encode("utf-8-sig"),
        textwrap.indent(PEM, "    ").encode(),
        PEM.replace(BODY, f"\n{''.join(BODY.split())}\n").encode(),
        f"{OPENSSL}{BROKEN}{PEM}".encode(),
    ],
    ids=["Latin-1", "Windows", "indented", "one long line", "after a corrupt block"],
)
async def test_ca_certificate_formats(account, form):
    (account / "ca.crt").write_bytes(form)
    wrapped = "\r\n ".join(textwrap.wrap(data(form), 64))
    of_file = {"server": "https://x", "certificate-authority": "ca.crt"}
    inline = {"server": "https://x", "certificate-authority-data": wrapped}
    for access in (
        await read_service_account(account, ENVIRON),
        await read(account, cluster=of_file),
        await read(account, cluster=inline),
    ):
        assert access.tls.get_ca_certs(binary_form=True) == [DER]
        assert access.tls.verify_mode is ssl.CERT_REQUIRED


async def test_ca_bundle_with_surrounding_text(tmp_path):
    bundle = f"{OPENSSL}{PEM}# zweite Stelle: Köln\n{OPENSSL}{kube_config.Authority().pem}"
    cluster = {"server": "https://x", "certificate-authority-data": data(bundle)}
    assert len((await read(tmp_path, cluster=cluster)).tls.get_ca_certs()) == 2


@pytest.mark.parametrize(
    "content",
    [
        b"",
        DER,
        PEM.replace("CERTIFICATE", "PUBLIC KEY").encode(),
        b"-----BEGIN CERTIFICATE-----\n" * 30_000,
    ],
    ids=["nothing", "DER", "a key", "many BEGIN lines"],
)
async def test_invalid_ca_certificate(account, content):
    (account / "ca.crt").write_bytes(content)
    assert "contains no certificate" in await refused(read_service_account(account, ENVIRON))


@pytest.mark.parametrize("form", ["data", "files", "one file"])
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has files in memory")
async def test_client_certificate_needs_no_disk(tmp_path, monkeypatch, form):
    certificate, key = AUTHORITY.client()
    (tmp_path / "cert.pem").write_bytes(OPENSSL.encode() + certificate)
    (tmp_path / "key.pem").write_bytes(b"Bag Attributes\n" + key)
    (tmp_path / "both.pem").write_bytes(key + certificate)
    user = {
        "data": certificate_user(certificate, key),
        "files": {"client-certificate": "cert.pem", "client-key": str(tmp_path / "key.pem")},
        "one file": {"client-certificate": "both.pem"},
    }[form]
    monkeypatch.setattr(files.tempfile, "mkstemp", None)
    before = count_descriptors()
    async with open_fake_kube("10.0.0.7") as kube:
        kube.want_certificates()
        assert await strategy_of(kube, tmp_path, user)(LOCAL) == {"my_app@10.0.0.7"}
    assert count_descriptors() <= before


async def test_temporary_key_file_is_removed(tmp_path, monkeypatch):
    folder = tmp_path / "temporary"
    monkeypatch.setattr(files.tempfile, "tempdir", str(folder))
    monkeypatch.setattr(files, "open_memory_file", lambda _label: None)
    certificate, key = AUTHORITY.client()
    message = await refused(read(tmp_path, user=certificate_user(certificate, key)))
    assert "cannot create a temporary file for the client certificate: No such file" in message
    folder.mkdir()
    assert (await read(tmp_path, user=certificate_user(certificate, key))).tls
    message = await refused(read(tmp_path, user=certificate_user(certificate, SECRET)))
    assert "user 'u' of" in message
    assert "cannot load client-certificate and client-key" in message
    assert list(folder.iterdir()) == []


async def test_encrypted_key_does_not_prompt(tmp_path):
    certificate, key = AUTHORITY.client()
    old = b"Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA"
    for locked in (
        key.replace(b"PRIVATE", b"ENCRYPTED PRIVATE"),
        b"-----BEGIN RSA PRIVATE KEY-----\n%s\n-----END RSA PRIVATE KEY-----\n" % old,
    ):
        message = await refused(read(tmp_path, user=certificate_user(certificate, locked)))
        assert "client-key is encrypted: store it without a password" in message


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({}, "needs a selector, or a service"),
        ({"service": "x", "lookup": "pods"}, "needs a selector, or a service"),
        ({"selector": " "}, "selector must be a label selector"),
        ({"selector": "a=b", "lookup": "nodes"}, "lookup must be 'endpointslices', 'endpoints' or"),
        ({"selector": "a=b", "mode": "name"}, "mode must be 'ip', 'hostname' or 'dns'"),
        ({"selector": "a=b", "namespace": "../x"}, "namespace must be a valid name"),
        ({"selector": "a=b", "cluster_domain": ""}, "cluster_domain must be a valid name"),
        ({"selector": "a=b", "basename": ""}, "is not a base name"),
    ],
)
def test_invalid_arguments(arguments, reason):
    with pytest.raises(ConfigurationError, match=reason):
        kubernetes(**arguments)


def test_repr():
    assert repr(kubernetes("app=x")) == "kubernetes('app=x')"
    message = "kubernetes('app=x', lookup='pods', service='s', namespace='n')"
    assert repr(kubernetes("app=x", lookup="pods", service="s", namespace="n")) == message
