"""Checks that kubeconfigs are read as by ``kubectl``, and that errors identify the field."""

import errno
import json
import os
import ssl
from pathlib import Path

import pytest
import yaml

from barnacle_trio import kubernetes
from barnacle_trio.strategies._kubernetes.access import kubeconfig_paths, read_kubeconfig
from tests.support import kube_config
from tests.support.kube_config import (
    AUTHORITY,
    SECRET,
    certificate_user,
    config,
    data,
    read,
    refused,
)
from tests.support.kube_fake import open_fake_kube, strategy_of
from tests.support.platforms import HOME_VARIABLE, WINDOWS
from tests.support.strategies import LOCAL

CA = {"certificate-authority-data": data(AUTHORITY.pem)}


def contexts(**more):
    return {"contexts": [{"name": "dev", "context": {"cluster": "k", "user": "u", **more}}]}


def cluster(server="https://x", **more):
    return {"cluster": {"server": server, **{key.replace("_", "-"): more[key] for key in more}}}


def user(**fields):
    return {"user": {key.replace("_", "-"): fields[key] for key in fields}}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        # Contexts
        ({"current-context": ""}, "has no current-context"),
        ({"users": None, "contexts": []}, "has no context 'dev'"),
        ({"contexts": "dev"}, "{}: contexts must be a list, got a string"),
        ({"contexts": ["dev"]}, "an item of {}: contexts must be a mapping, got a string"),
        ({"contexts": [{"name": "dev"}]}, "context 'dev' of {} has no cluster"),
        (contexts(namespace=2024), "context 'dev' of {}: namespace must be a string, got a number"),
        (contexts(namespace=True), "namespace must be a string, got true or false"),
        (contexts(namespace=False), "namespace must be a string, got true or false"),
        (contexts(namespace=0), "namespace must be a string, got a number"),
        (contexts(namespace=["default"]), "namespace must be a string, got a list"),
        (contexts(namespace="Dev"), "{}: namespace: 'Dev' is not a valid namespace name"),
        (contexts(cluster=1.5), "cluster must be a string, got a number: put it in quotes"),
        # Clusters
        ({**user(token=f"{SECRET} "), "clusters": []}, "has no cluster 'k'"),
        ({"clusters": [{"name": "k", "cluster": None}]}, "has no server"),
        (cluster("k8s.test"), "must use https"),
        (cluster("http://10.0.0.1"), "must use https"),
        (cluster(f"https://me:{SECRET}@k8s.test"), "set username and password"),
        *(
            (cluster(server), "cluster 'k' of {}: server is not a valid server URL")
            for server in ("https://x:port", "https://", "ftp://x", "https://a b", "https://a..b")
        ),
        *((cluster(f"https://{text}"), "a NUL character") for text in ("a\0b", "\ud800")),
        (
            cluster(insecure_skip_tls_verify="true"),
            "-tls-verify must be true or false, got a string",
        ),
        (cluster(insecure_skip_tls_verify=True, **CA), "remove one of them"),
        (cluster(tls_server_name="a b"), "tls-server-name is not a valid host name"),
        *(
            (cluster(proxy_url=url), "{}: proxy-url is not a valid proxy URL: use http://HOST:")
            for url in ("ftp://x", "http://", "http://x:port", "http://a b", "http://x:0")
        ),
        (cluster(certificate_authority_data=AUTHORITY.pem), "-data is not base64: encode the file"),
        (cluster(certificate_authority="~/ca"), f"authority: {{0.parent}}{Path('/~/ca')}: No"),
        # Users
        ({"users": []}, "has no user 'u'"),
        (user(token=1234567890), "user 'u' of {}: token must be a string, got a number"),
        (user(username="me", token=SECRET), "has a token and a username"),
        (user(client_certificate_data=data(SECRET)), "cannot load client-certificate"),
        (user(auth_provider={"name": "gcp"}), "'auth-provider', which is not supported"),
        ({"user": {"as": "jane\r\nX: y"}}, "as must be printable ASCII"),
        ({"user": {"as": "Jörg"}}, "as must be printable ASCII"),
        (user(as_groups=["dev"]), "has as-groups, but no 'as'"),
    ],
)
async def test_errors_identify_the_field(tmp_path, changes, reason):
    message = await refused(read(tmp_path, **changes))
    assert reason.format(tmp_path / "config") in message
    assert "1234" not in message


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (f"a: [{SECRET}", "is neither YAML nor JSON"),
        (f"{SECRET}: !!python/object:x {{}}", "is neither YAML nor JSON"),
        (f"a:\n\tb: {SECRET}", "is neither YAML nor JSON (line 2, column 1)"),
        ('"a text"', "must be a mapping, got a string"),
        ("für: mich", "is not UTF-8 text: save the file as UTF-8"),
    ],
)
async def test_unparsable_kubeconfig(tmp_path, content, reason):
    broken = tmp_path / "broken"
    broken.write_bytes(content.encode("latin-1"))
    assert f"{broken} {reason}" in await refused(read_kubeconfig([config(tmp_path), broken]))


async def test_null_or_empty_means_absent(tmp_path):
    texts = ("certificate-authority-data", "tls-server-name", "proxy-url")
    nulls = ("certificate-authority", "insecure-skip-tls-verify", "extensions")
    access = await read(
        tmp_path,
        **cluster(**dict.fromkeys(texts, ""), **dict.fromkeys(nulls)),
        **user(**dict.fromkeys(["token", "tokenFile", "username", "password", "exec", "as"])),
        **contexts(namespace=""),
    )
    assert (access.namespace, access.token, access.login) == ("default", None, None)
    assert access.tls_name is None
    # Without a configured CA, the system's CAs are trusted.
    assert access.tls.verify_mode is ssl.CERT_REQUIRED
    assert access.tls.check_hostname


@pytest.mark.parametrize(
    "text",
    ["2024-01-31", "2024-1-5", "2024-13-45", "2024-01-31T10:00:00Z", "12:30:45", "1:20.5", "="],
)
async def test_yaml_1_1_scalars_stay_strings(tmp_path, text):
    path = config(tmp_path, user={"token": "THE-TOKEN"})
    path.write_text(path.read_text().replace('"THE-TOKEN"', text))
    assert (await read_kubeconfig([path])).token == text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_editor_encodings_are_read(tmp_path, encoding):
    (tmp_path / "Schlüssel").write_bytes(f"{SECRET}\r\n".encode("utf-8-sig"))
    path = config(tmp_path, user={"tokenFile": "Schlüssel"})
    content = json.loads(path.read_text())
    text = yaml.safe_dump(content, allow_unicode=True)
    for form in (
        json.dumps(content, ensure_ascii=False),
        text,
        text.replace("\n", "\r\n"),
        f"---\n{text}---\nkind: Another\n",
    ):
        path.write_bytes(form.encode(encoding))
        assert (await read_kubeconfig([path])).token == SECRET


@pytest.mark.parametrize(
    ("server", "read_as"),
    [
        ("HTTPS://K8s.test:6443/", "https://k8s.test:6443"),
        (" https://rancher.test/k8s/clusters/c-1/ ", "https://rancher.test/k8s/clusters/c-1"),
        ("https://köln.test", "https://xn--kln-sna.test"),
        ("10.0.0.1:6443", "https://10.0.0.1:6443"),
        ("k8s.test", "https://k8s.test"),
        ("https://k8s.test/?a=b#c", "https://k8s.test"),
        ("https://k8s.test/a b/ü%20", "https://k8s.test/a%20b/%C3%BC%20"),
    ],
)
async def test_server_url(tmp_path, server, read_as):
    assert (await read(tmp_path, **cluster(server, **CA))).server == read_as


async def test_local_server_needs_no_tls(tmp_path):
    for server in ("http://127.0.0.1:8001", "http://localhost:8001", "http://[::1]:8001"):
        access = await read(tmp_path, **cluster(server), **user(token=SECRET))
        assert (access.server, access.tls) == (server, None)
        assert access.token is None  # `kubectl` does not send it over HTTP either.
    # A URL without a scheme uses TLS if there is any TLS setting.
    server = "localhost:8001"
    assert (await read(tmp_path, **cluster(server))).server == f"http://{server}"
    insecure = cluster(server, insecure_skip_tls_verify=True)
    assert (await read(tmp_path, **insecure)).server == f"https://{server}"
    certificate = {"user": certificate_user(*AUTHORITY.client())}
    assert (await read(tmp_path, **cluster(server), **certificate)).server == f"https://{server}"


async def test_inline_token_is_fallback_for_file(tmp_path):
    for content, token in ((None, "older"), ("", "older"), ("newer\n", "newer")):
        if content is not None:
            (tmp_path / "token").write_text(content)
        assert (await read(tmp_path, **user(tokenFile="token", token="older"))).token == token


async def test_first_file_wins_when_merging(tmp_path):
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "token").write_text(f"token-{name}")
    first = config(
        tmp_path / "one",
        **{"current-context": "", "contexts": None, "clusters": []},
        **user(tokenFile="token"),
    )
    other = {"name": "b", "context": {"cluster": "k"}}
    second = config(
        tmp_path / "two",
        **cluster("https://second.test"),
        **user(tokenFile="token", username="not me"),
        contexts=[*contexts(namespace="there")["contexts"], other],
    )
    third = config(tmp_path, **{"current-context": "b"}, **cluster("https://third.test"))
    listed = os.pathsep.join(map(str, [first, tmp_path / "none", "", second, third, ""]))
    paths = kubeconfig_paths(None, {"KUBECONFIG": listed})
    access = await read_kubeconfig(paths)
    assert (access.server, access.namespace) == ("https://second.test", "there")
    assert (access.token, access.login) == ("token-one", None)
    access = await read_kubeconfig(paths, "b")
    assert (access.server, access.token) == ("https://second.test", None)
    assert "has no context 'third'" in await refused(read_kubeconfig(paths, "third"))


async def test_kubeconfig_search_path(tmp_path, monkeypatch):
    assert kubeconfig_paths(tmp_path, {"KUBECONFIG": "elsewhere"}) == [tmp_path]
    assert kubeconfig_paths(None, {"HOME": "/home/me"}) == [Path("/home/me/.kube/config")]
    none = tmp_path / "none"
    too_long = tmp_path / ("x" * 300)
    assert "none: No such file" in await refused(read_kubeconfig([none] * 2))
    if not WINDOWS:  # It reports a name that is too long as a missing file.
        assert os.strerror(errno.ENAMETOOLONG) in await refused(read_kubeconfig([none, too_long]))

    def no_home(path):
        raise RuntimeError("Could not determine home directory.")

    for name in ("HOME", HOME_VARIABLE, "KUBECONFIG", "KUBERNETES_SERVICE_HOST"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(Path, "expanduser", no_home)
    assert "cannot find the home directory" in await refused(kubernetes("app=my-app")(LOCAL))


async def test_server_is_verified_by_default(tmp_path):
    async with open_fake_kube(
        "10.0.0.7", authority=kube_config.Authority(), names=("other.test",)
    ) as kube:
        for fields, reason in (
            ({"certificate-authority-data": None}, "cannot be verified: "),
            (CA, "cannot be verified: "),
            ({}, "cannot be verified: IP address mismatch"),
        ):
            assert reason in await refused(strategy_of(kube, tmp_path, **fields)(LOCAL))
        assert kube.requests == []  # In particular, no token was sent.
        for fields in (
            {"tls-server-name": "other.test"},
            {"certificate-authority-data": None, "insecure-skip-tls-verify": True},
        ):
            assert await strategy_of(kube, tmp_path, **fields)(LOCAL) == {"my_app@10.0.0.7"}


async def test_credentials_sent_to_server(tmp_path):
    fields = {
        "username": "me",
        "password": SECRET,
        "as": "jane",
        "as-uid": "7-7",
        "as-groups": ["dev", "ops"],
        "as-user-extra": {"example.com/project": ["a", "b"]},
    }
    async with open_fake_kube() as kube:
        assert "returned 401" in await refused(strategy_of(kube, tmp_path, fields)(LOCAL))
    assert SECRET not in repr(await read(tmp_path, user=fields))
    sent = kube.requests[0].headers
    assert [
        header for header in sent if header[0].startswith(("authorization", "impersonate"))
    ] == [
        ("impersonate-user", "jane"),
        ("impersonate-uid", "7-7"),
        ("impersonate-group", "dev"),
        ("impersonate-group", "ops"),
        ("impersonate-extra-example.com%2fproject", "a"),
        ("impersonate-extra-example.com%2fproject", "b"),
        ("authorization", f"Basic {data(f'me:{SECRET}')}"),
    ]
