"""`TlsOptions`, Erlang's ``-ssl_dist_optfile``, and malformed certificate files."""

import base64
import re
import ssl
from dataclasses import replace
from pathlib import Path, PureWindowsPath

import pytest
import trustme

from barnacle_trio import Atom, ConfigurationError, NodeOptions, TlsOptions, open_node
from barnacle_trio._beam.connections import erlang_terms, tls_optfile
from tests.support.beam import COOKIE, unique
from tests.support.tls_lab import SERVER_AUTH, Lab, open_tls_pair

VALID_TERMS = {
    "": [],
    "a. 'B c'. true. ": [Atom("a"), Atom("B c"), Atom("true")],
    '"text".': ["text"],
    r'"a\"b\\c\n\t\x41\x{e9}\101\^A\z".': ['a"b\\c\n\tA\xe9A\x01z'],
    r"'it\'s'.": [Atom("it's")],
    '<<"bytes">>. << "b" >>. <<"\xe9"/utf8>>.': [b"bytes", b"b", "\xe9".encode()],
    "1. -12. 0.": [1, -12, 0],
    "[]. {}. [a,{b , [1]}].": [[], (), [Atom("a"), (Atom("b"), [1])]],
    "% a comment\n[a % another\n , b].% the end": [[Atom("a"), Atom("b")]],
    "'tlsv1.3'.\n['tlsv1.2'].": [Atom("tlsv1.3"), [Atom("tlsv1.2")]],
}


INVALID_TERMS = [
    "a", "a b.", "[a.", "[a,].", "[,a].", "{a;b}.", "[a}.", "]", "].", ".", '"open.', "'open.",
    "Variable.", "1.5.", "16#ff.", "1abc.", "#{a => 1}.", "[a|b].", "fun x:y/1.", "<<1,2>>.",
    "$a.", '"a" "b".', "\x00.", "'" + "x" * 300 + "'.", "9" * 10_000 + ".",
    "[" * (erlang_terms.MAX_TERM_DEPTH + 2) + "]" * (erlang_terms.MAX_TERM_DEPTH + 2) + ".",
    "[" * 100_000,
]  # fmt: skip


def test_parse_terms():
    for text, expected in VALID_TERMS.items():
        assert erlang_terms.parse_terms(text) == expected


def test_invalid_terms():
    for text in INVALID_TERMS:
        with pytest.raises(ValueError):  # noqa: PT011 - the messages vary
            erlang_terms.parse_terms(text)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_syntax_error_gives_line_only(newline):
    text = newline.join(['[{a, "x"},', " % no", " {password, Sesame}]."])
    with pytest.raises(ValueError, match="line 3: ") as caught:
        erlang_terms.parse_terms(text)
    assert "esame" not in str(caught.value)


BASE = '{certfile, "c.pem"}, {keyfile, "c.key"}, {cacertfile, "ca.pem"}'
BOTH = TlsOptions("c.pem", "c.key", "ca.pem")

FILES = {
    f"""[{{server, [{BASE}, {{verify, verify_peer}}, {{fail_if_no_peer_cert, true}}]}},
         {{client, [{BASE}, {{verify, verify_peer}}]}}].""": replace(
        BOTH, client_cert="c.pem", client_key="c.key"
    ),
    # As in OTP 26 and later, only the client verifies by default.
    f'[{{server, [{BASE}]}}, {{client, [{{cacertfile, <<"ca.pem">>}}]}}].': replace(
        BOTH, client_certificates=False
    ),
    f"[{{server, [{BASE}]}}].": replace(BOTH, client_certificates=False),
    '[{server, [{certfile, "both.pem"}]}, {client, [{verify, verify_none}]}].': TlsOptions(
        "both.pem", verify=False, client_certificates=False
    ),
    f"""[{{server, [{BASE}, {{password, "open sesame"}}, {{versions, ['tlsv1.3']}}, honor_order]}},
         {{client, [{{versions, ['tlsv1.3']}}, {{server_name_indication, disable}}]}}].""": replace(
        BOTH,
        client_certificates=False,
        password="open sesame",
        minimum_version="1.3",
        check_name="any",
    ),
    f"""[{{server, [{BASE}, {{versions, ['tlsv1.3', 'tlsv1.2', 'tlsv1.1']}}]}}].""": replace(
        BOTH, client_certificates=False
    ),
    # If an option is repeated, the first one counts.
    f'[{{server, [{BASE}, {{certfile, "later.pem"}}]}}].': replace(BOTH, client_certificates=False),
}


@pytest.mark.parametrize("text", FILES)
def test_supported_files(text):
    assert tls_optfile.parse_optfile(text) == FILES[text]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "expected one list, got 0 terms"),
        ("[]. [].", "got 2 terms"),
        ("{server, []}.", "a list"),
        ("[{server, x}].", "a list"),
        ("[{server, []}].", "no certfile"),
        ("[{sevrer, []}].", "neither server nor client"),
        ("[1].", "invalid entry"),
        ("[{server, [{a,b,c}]}].", "invalid entry"),
        ('[{server, [{certfile, "c.pem"}]}].', "neither cacertfile nor"),
        (f"[{{server, [{BASE}, {{certs_keys, []}}]}}].", "unsupported server options: certs_keys"),
        (f"[{{server, [{BASE}]}}, {{client, [{{verify_fun, x}}]}}].", "client options: verify_fun"),
        (f"[{{server, [{BASE}, {{verify, maybe_so}}]}}].", "verify has an unsupported value"),
        (f"[{{server, [{BASE}, {{versions, all}}]}}].", "versions has an unsupported value"),
        ("[{server, [{certfile, 5}]}].", "certfile has an unsupported value"),
        (f'[{{server, [{BASE}]}}, {{client, [{{cacertfile, "x"}}]}}].', "the same cacertfile"),
        (
            f"[{{server, [{BASE}, {{verify, verify_peer}}]}},"
            "{client, [{verify, verify_none}]}].",
            "so the client must not have",
        ),
    ],
)
def test_unsupported_files(text, message):
    with pytest.raises(ValueError, match=message):
        tls_optfile.parse_optfile(text)


def test_error_names_file_but_no_values(tmp_path):
    path = tmp_path / "ssl.conf"
    path.write_text('[{server, [{password, {"open sesame"}}]}].')
    with pytest.raises(ConfigurationError, match=r"ssl\.conf: .*TlsOptions") as caught:
        tls_optfile.read_optfile(path)
    assert "sesame" not in str(caught.value)


@pytest.mark.parametrize("newline", ["\r\n", "\n", "\r", " \n"])
def test_line_endings(tmp_path, newline):
    path = tmp_path / "ssl.conf"
    text = next(iter(FILES))
    path.write_bytes(f"% ours\n{text}\n\n".replace("\n", newline).encode())
    assert tls_optfile.read_optfile(path) == FILES[text]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (None, "No such file"),
        ("[]. % \u00e9".encode("latin-1"), "not UTF-8"),
        ("[].".encode("utf-16"), "save the file as UTF-8"),
        ("[].".encode("utf-16-le"), "save the file as UTF-8"),
        (b" " * (tls_optfile.MAX_OPTFILE_BYTES + 1), "longer than"),
    ],
)
def test_unreadable_file(tmp_path, data, message):
    path = tmp_path / "ssl.conf"
    if data is not None:
        path.write_bytes(data)
    with pytest.raises(ConfigurationError, match=message):
        tls_optfile.read_optfile(path)


def test_file_with_byte_order_mark_and_crlf(tmp_path):
    path = tmp_path / "ssl.conf"
    text = '[{server, [{certfile, "c.pem"}]}, % ours\n {client, [{verify, verify_none}]}].\n'
    path.write_text(text, "utf-8-sig", newline="\r\n")
    assert tls_optfile.read_optfile(path).cert == "c.pem"


async def test_tls_argument_overrides_file(monkeypatch, tmp_path):
    flags = f"-name {unique('py')} -proto_dist inet_tls"
    for extra_flags, message in (
        ("", "pass tls=TlsOptions"),
        (" -ssl_dist_opt client_certfile x", "-ssl_dist_opt is not supported"),
        (" -ssl_dist_optfile /nonexistent", r"[/\\]none"),
    ):
        monkeypatch.setenv("ERL_FLAGS", flags + extra_flags)
        with pytest.raises(ConfigurationError, match=message):
            async with open_node(cookie=COOKIE):
                raise AssertionError
    assert NodeOptions.from_erl_flags().ssl_dist_optfile == Path("/nonexistent")
    async with open_node(cookie=COOKIE, tls=Lab(tmp_path).options()) as node:
        assert node.nodes.value == frozenset()


@pytest.mark.parametrize(
    "wrong",
    [{"ca": None}, {"check_name": "hosts"}, {"minimum_version": "1.1"}, {"client_key": "x"}],
)
def test_invalid_options(wrong):
    with pytest.raises(ConfigurationError, match=f"{next(iter(wrong))}"):
        TlsOptions("c.pem", "c.key", **{"ca": "ca.pem", **wrong})


NO_LINE_BREAKS = "has no line breaks"
DAMAGED_FILES = {
    "missing": (lambda _: None, ""),
    "empty": (lambda _: b"", ""),
    "something else": (lambda _: b"no certificate\n", ""),
    "utf-16": (lambda text: (text * 2).encode("utf-16"), "is not .* save the file as UTF-8"),
    # This happens to files that pass through environment variables, email or YAML.
    "return": (lambda text: text.replace("\n", "\r").encode(), NO_LINE_BREAKS),
    "one line": (lambda text: text.replace("\n", " ").encode(), NO_LINE_BREAKS),
    "escaped": (lambda text: text.replace("\n", "\\n").encode(), NO_LINE_BREAKS),
    "indented": (
        lambda text: (text.replace("-----BEGIN", "  -----BEGIN") + text).encode(),
        "has text or spaces before",
    ),
    "invisible": (lambda text: f"\u200b{text}".encode(), "has text or spaces before"),
    "quoted": (lambda text: f'"{text}"'.encode(), "has text or spaces before"),
}


def change(path, damage):
    content = damage(path.read_text())
    path.unlink()
    if content is not None:
        path.write_bytes(content)


async def opens(tls):
    async with open_node(unique("py"), cookie=COOKIE, tls=tls) as node:
        return node.nodes.value == frozenset()


@pytest.mark.parametrize("field", ["cert", "key", "ca"])
@pytest.mark.parametrize("damage", DAMAGED_FILES)
async def test_unusable_pem_files(tmp_path, field, damage):
    tls = Lab(tmp_path).options()
    transform, message = DAMAGED_FILES[damage]
    path = getattr(tls, field)
    change(path, transform)
    expected = f"{re.escape(str(path))}: it {message}" if message else path.name
    with pytest.raises(ConfigurationError, match=expected):
        await opens(tls)


@pytest.mark.skipif(ssl.OPENSSL_VERSION_INFO < (3,), reason="OpenSSL 3 skips the mark")
async def test_byte_order_marks(tmp_path):
    tls = Lab(tmp_path).options()
    change(tls.ca, lambda text: text.encode() + trustme.CA().cert_pem.bytes())
    for path in (tls.cert, tls.key, tls.ca):
        change(path, lambda text: text.encode("utf-8-sig"))
    async with open_tls_pair(tls, tls) as (one, other):
        assert await one.ping(other.name)


@pytest.mark.parametrize("field", ["cert", "ca"])
async def test_files_joined_without_a_newline(tmp_path, field):
    tls = Lab(tmp_path).options()
    change(getattr(tls, field), lambda text: (text.strip() + text).encode())
    with pytest.raises(ConfigurationError, match="without a final newline was joined"):
        await opens(tls)


async def test_own_certificate_last_in_the_chain(tmp_path):
    lab = Lab(tmp_path)
    certificate = lab.ca.create_child_ca().issue_cert("127.0.0.1")
    certificate.cert_chain_pems.reverse()
    with pytest.raises(ConfigurationError, match="own certificate before any intermediate"):
        await opens(lab.write(certificate))


async def test_certificate_only_for_servers(tmp_path, caplog):
    await opens(Lab(tmp_path).special(addresses=["127.0.0.1"], usage=[SERVER_AUTH]))
    assert "with the extended key usages serverAuth and clientAuth" in caplog.text


@pytest.mark.parametrize(
    ("actual", "given"),
    [("a b", "a b\n"), ("a b", '"a b"\r'), ("a b\n", "a b\n"), ("'a b'", "'a b'")],
)
async def test_password_with_a_line_end_or_quotes(tmp_path, actual, given):
    assert await opens(Lab(tmp_path).encrypted(actual, password=given))


@pytest.mark.parametrize("kind", [str, Path, str.encode])
@pytest.mark.parametrize(
    "rewrite",
    [
        lambda text: text,
        lambda text: text.partition("\n")[2],
        lambda text: "".join(text.splitlines()[1:-1]),
        lambda text: base64.encodebytes(text.encode()).decode(),
        lambda text: f"tls.key: {base64.b64encode(text.encode()).decode()}",
        lambda text: base64.b64encode(f"\n{text}".encode()).decode() + ".pem",
    ],
    ids=["PEM", "no first line", "only the body", "Base64", "YAML", "shifted Base64"],
)
def test_key_in_place_of_its_path(tmp_path, rewrite, kind):
    key = kind(rewrite(Lab(tmp_path).options().key.read_text()))
    message = "^the TLS option key must be the path of a PEM file, not its content$"
    with pytest.raises(ConfigurationError, match=message):
        TlsOptions("node.pem", key, "ca.pem")


def test_key_in_a_windows_path():
    body = "MIGH" + "Ab/9" * 30
    with pytest.raises(ConfigurationError, match=r"not its content$"):
        TlsOptions("node.pem", PureWindowsPath(body), "ca.pem")

    folders = PureWindowsPath("C:/MDaemon", *["certificates"] * 5)
    assert TlsOptions("node.pem", folders, "ca.pem").key == folders


def test_long_path_is_not_mistaken_for_a_key(tmp_path):
    existing = tmp_path / "LS0t"
    existing.touch()
    for path in existing, tmp_path / ("Key" * 20), "/run/MDM/Secrets" * 6, "MyCompany/" * 6:
        assert TlsOptions("node.pem", path, "ca.pem").key == path


async def test_der_certificate(tmp_path):
    tls = Lab(tmp_path).options()
    change(tls.cert, lambda text: ssl.PEM_cert_to_DER_cert(text.strip()))
    with pytest.raises(ConfigurationError, match=r"node\.pem: it is not in PEM format"):
        await opens(tls)


async def test_pem_with_extra_text(tmp_path):
    tls = Lab(tmp_path).options()
    for path in (tls.cert, tls.key, tls.ca):
        change(path, lambda text: f"\ufeffB\u00fcro\n{text}\n".replace("\n", " \r\n").encode())
    assert await opens(tls)
    change(tls.ca, lambda text: f"# From -----BEGIN on it is ours\n{text}".encode())
    assert await opens(tls)
