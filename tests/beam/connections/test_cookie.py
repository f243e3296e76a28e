"""Finding, validating and selecting cookies, and keeping them out of errors and logs."""

import errno
import logging
import os
import stat
import subprocess
import traceback
from base64 import b64decode
from pathlib import Path
from unittest.mock import Mock

import pytest

from barnacle_trio import ConfigurationError, NodeName
from barnacle_trio._beam.connections import cookie as cookie_module
from barnacle_trio._beam.connections.cookie import Cookies, check_cookie, read_cookie_file
from tests.support.erlang import erlangs
from tests.support.platforms import HOME_VARIABLE, WINDOWS, needs_posix, needs_symlinks, set_home

SECRET = "ABCDEFGHIJKLMNOPQRST"
MOUNT_REMEDY = "read-only mount, put its content in BARNACLE_COOKIE"
PEER = NodeName("db1@10.0.0.7")


@pytest.fixture
def home(tmp_path):
    return tmp_path


@pytest.fixture
def file(home):
    return home / ".erlang.cookie"


def write_file(path, content=SECRET, mode=0o400):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # Only root could overwrite a read-only file.
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    if not WINDOWS:  # There, a read-only file cannot be removed.
        path.chmod(mode)
    return path


def read(home, **environ):
    return read_cookie_file({HOME_VARIABLE: str(home), **environ})


def file_error(home):
    """Return the error for the cookie file, which must contain its path but not the cookie."""
    with pytest.raises(ConfigurationError) as info:
        read(home)
    reason = str(info.value)
    assert str(home / ".erlang.cookie") in reason
    assert SECRET not in "".join(traceback.format_exception(info.value))
    return reason


def test_cookie_file_search_order(home, file, monkeypatch):
    variable, default = ("APPDATA", "Roaming") if WINDOWS else ("XDG_CONFIG_HOME", ".config")
    write_file(home / default / "erlang/.erlang.cookie", "of-config")
    assert read(home) == b"of-config"
    assert read(home, **{variable: ""}) == b"of-config"
    write_file(home / "elsewhere/erlang/.erlang.cookie", "of-variable")
    assert read(home, **{variable: str(home / "elsewhere")}) == b"of-variable"
    assert not file.exists()
    write_file(file, "of-home")
    assert read(home) == b"of-home"
    set_home(monkeypatch, home)
    assert read_cookie_file() == b"of-home"
    with pytest.raises(ConfigurationError, match=HOME_VARIABLE):
        read_cookie_file({})


def test_missing_file_is_created(home, file, caplog):
    cookie = read(home)
    assert 8 * len(bytes.fromhex(cookie.decode())) == 128
    assert file.read_bytes() == cookie
    if not WINDOWS:
        assert stat.S_IMODE(file.stat().st_mode) == 0o400
    [record] = caplog.records
    assert record.levelno == logging.WARNING
    assert str(file) in record.getMessage()
    assert cookie.decode() not in caplog.text
    assert [path.name for path in home.iterdir()] == [".erlang.cookie"]
    assert read(home) == cookie
    file.unlink()
    assert read(home) != cookie


def test_concurrent_creation_agrees(home, file, monkeypatch, caplog):
    publish = "rename" if WINDOWS else "link"
    link = getattr(os, publish)

    def lose_the_race(temporary, path):
        write_file(path, "of-the-other-one")
        link(temporary, path)

    monkeypatch.setattr(os, publish, lose_the_race)
    assert read(home) == b"of-the-other-one"
    assert [path.name for path in home.iterdir()] == [".erlang.cookie"]
    assert not caplog.records


def test_unwritable_home(home):
    with pytest.raises(
        ConfigurationError, match=r"\.erlang\.cookie: No such file.*BARNACLE_COOKIE"
    ):
        read(home / "missing")


# This library and a BEAM node must read the same cookie from a file, or both reject the file.

READER = """
Loop = fun Loop() ->
  io:get_line(''),
  case catch net_kernel:start(['q@127.0.0.1', longnames]) of
    {ok, _} -> io:format("~s~n", [base64:encode(atom_to_list(erlang:get_cookie()))]);
    _ -> io:format("none~n")
  end,
  net_kernel:stop(), Loop()
end, Loop().
"""
"""For each input line, this starts a node, prints the cookie that it read, and stops it."""


@pytest.fixture(scope="module", params=erlangs())
def erlang_reader(request, tmp_path_factory):
    """Yield a home directory, and a function that returns the cookie that Erlang reads there."""
    home = tmp_path_factory.mktemp("home")
    flags = "-start_epmd false -erl_epmd_port 9 -dist_listen false -kernel logger_level none"
    command = request.param.command(*flags.split(), "-eval", " ".join(READER.split()))
    env = request.param.environ(HOME=str(home))
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as beam:

        def read_with_erlang():
            beam.stdin.write(b"\n")
            beam.stdin.flush()
            line = beam.stdout.readline().strip()
            return None if line == b"none" else b64decode(line)

        yield home, read_with_erlang
        beam.kill()


def test_file_is_parsed_like_erlang(erlang_reader):
    home, read_with_erlang = erlang_reader
    file = home / ".erlang.cookie"
    for content in (
        SECRET, " spaces stay ", "a b\n\r\n ", "~!@#$%^&*()", "a \r\n", "\na", "a\t\n",
    ):  # fmt: skip
        file.unlink(missing_ok=True)
        write_file(file, content)
        expected = read_with_erlang()
        if expected is None:
            assert "cannot be used" in file_error(home)
        else:
            assert read(home) == expected


@pytest.mark.parametrize("first", ["we", "they"])
def test_created_file_is_shared_with_erlang(erlang_reader, first):
    home, read_with_erlang = erlang_reader
    (home / ".erlang.cookie").unlink(missing_ok=True)
    cookie, again = (
        (read(home), read_with_erlang()) if first == "we" else (read_with_erlang(), read(home))
    )
    assert cookie == again
    assert len(cookie) == (32 if first == "we" else 20)


NOT_PRINTABLE = "it contains a character that is not printable ASCII"


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        *((content, "is empty") for content in (b"", b"\n", b"\r\n\n")),
        (b"x" * 256, "has 256 characters"),
        (SECRET.encode() + b"\0", "it contains NUL bytes"),
        (b"\0" * 20, "it contains NUL bytes"),
        (SECRET.encode() + b"\xe4", "save the file as UTF-8"),
        ("geheim\u00e4\n".encode(), NOT_PRINTABLE),
        (SECRET.encode() + b"\nmore", "it contains more than one line"),
        (SECRET.encode() + b"\rmore\r", "it contains more than one line"),
        (b"\r\n" + SECRET.encode(), "it contains an empty line before the cookie"),
        (b"a\tb", "it contains a tab"),
        (b"a\t\n", "it contains a tab"),
        (SECRET.encode("utf-16"), "save the file as UTF-8"),
        (SECRET.encode("utf-16-le"), "save the file as UTF-8"),
    ],
)
def test_invalid_file_content(home, file, content, reason):
    write_file(file, content)
    assert reason in file_error(home)


def test_file_with_byte_order_mark_and_crlf(home, file):
    write_file(file, f"{SECRET}\r\n".encode("utf-8-sig"))
    assert read(home) == SECRET.encode()


@needs_posix("file modes and owners")
def test_file_permissions_and_owner(home, file, monkeypatch):
    for mode in (0o644, 0o440, 0o404, 0o401, 0o410, 0o620):
        write_file(file, mode=0o600).chmod(mode)
        assert f"mode {mode:04o}" in file_error(home)
    assert MOUNT_REMEDY in file_error(home)
    for mode in (0o400, 0o600, 0o700):
        file.chmod(mode)
        assert read(home) == SECRET.encode()
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)
        assert "belongs to another user" in file_error(home)
        assert MOUNT_REMEDY in file_error(home)

    monkeypatch.setattr(os, "open", Mock(side_effect=PermissionError(13, "Permission denied")))
    assert "Permission denied" in file_error(home)


@needs_symlinks
def test_symlink_is_refused(home, file, monkeypatch):
    real = home / "real"
    file.symlink_to(real)
    assert "is a symbolic link" in file_error(home)
    assert MOUNT_REMEDY in file_error(home)
    assert not real.exists()
    write_file(real)
    assert "is a symbolic link" in file_error(home)
    if not WINDOWS:  # It has no O_NOFOLLOW.
        monkeypatch.setattr(Path, "is_symlink", lambda _self: False)  # Simulate a race.
        assert os.strerror(errno.ELOOP) in file_error(home)


@needs_posix("FIFOs and /dev/null")
def test_special_files_are_refused(home, file):
    os.mkfifo(file, 0o400)
    assert "is not a regular file" in file_error(home)
    file.unlink()
    file.mkdir(0o700)
    assert "is not a regular file" in file_error(home)
    with pytest.raises(ConfigurationError, match="/dev/null is not a regular file"):
        cookie_module._read_file(Path("/dev/null"))


def test_file_size_limit(home, file):
    write_file(file, b"x" * 255 + b"\n", 0o600)
    assert read(home) == b"x" * 255
    os.truncate(file, 1 << 30)  # The file is sparse, so it needs no disk space.
    assert "is longer than 1024 bytes" in file_error(home)


def test_surrounding_space_warning(caplog):
    """The space is kept, as in Erlang, but it is easy to overlook in an editor."""
    for content in (b"s3cret\n", b"s3cret\r\n  \n", b"s 3cret"):
        cookie_module.parse_cookie_file(content, Path("x.cookie"))
    assert caplog.records == []
    for content in (b"s3cret ", b"s3cret \r\n", b" s3cret\n"):
        assert cookie_module.parse_cookie_file(content, Path("x.cookie")) == content.strip(b"\r\n")
    assert [record.getMessage() for record in caplog.records] == [
        "the cookie in x.cookie begins or ends with a space, which counts as part of it"
    ] * 3


def test_file_removed_before_open(home, file, monkeypatch):
    write_file(file)
    checked = []

    def vanish(self):
        checked.append(self)
        if checked == [file]:
            file.unlink()
        return False

    monkeypatch.setattr(Path, "is_symlink", vanish)
    assert len(read(home)) == 32
    assert file.exists()


def test_file_removed_after_creation(home, monkeypatch):
    monkeypatch.setattr(cookie_module, "_create_file", lambda _path: None)
    assert "was removed while it was read" in file_error(home)


@pytest.mark.parametrize(
    ("cookie", "reason"),
    [
        ("", "is empty"),
        (b"", "is empty"),
        ("x" * 256, "has 256 characters"),
        (f"{SECRET}\n", "ends with a newline"),
        (f"{SECRET}\0".encode(), "non-printable"),
        (f"{SECRET}\u00e4", "non-ASCII"),
        (f"{SECRET}\ud800", "non-ASCII"),
        (SECRET.encode() + b"\xe4", "non-printable"),
        (None, "got NoneType"),
        (5, "got int"),
    ],
    ids=ascii,
)
def test_invalid_cookies(cookie, reason):
    with pytest.raises(ConfigurationError, match=f"^the cookie .*{reason}") as info:
        Cookies(cookie)
    with pytest.raises(ConfigurationError, match=f"^the cookie for {PEER} .*{reason}") as for_peer:
        Cookies("x", {PEER: cookie})
    for error in (info.value, for_peer.value):
        assert SECRET not in str(error)
        assert error.__cause__ is error.__context__ is None


def test_per_peer_cookies():
    cookies = Cookies(
        "default", {"db1@10.0.0.7": "exact", "db*": "glob", "*@10.0.0.9": b"host", "app@h": "app"}
    )
    assert cookies.for_peer(PEER) == b"exact"
    assert cookies.for_peer(NodeName("db2@10.0.0.7")) == b"glob"
    assert cookies.for_peer(NodeName("db2@10.0.0.9")) == b"glob"
    assert cookies.for_peer(NodeName("web@10.0.0.9")) == b"host"
    assert cookies.for_peer(NodeName("app@h")) == b"app"
    assert cookies.for_peer(NodeName("app@other")) == b"default"


def test_rejection_hints():
    assert Cookies("x").hint(PEER) == ""
    assert "override it on one side only" in Cookies("x", {PEER: "y"}).hint(PEER)
    for cookie in ('"x"', "'x'", " x", "x "):  # `docker --env-file` keeps quotes.
        assert "a quote or a space" in Cookies(cookie).hint(PEER)


def test_repr_hides_cookies():
    cookies = Cookies(SECRET, {PEER: SECRET})
    assert repr(cookies) == str(cookies) == "<Cookies: a default and 1 for some peers>"
    assert SECRET not in f"{cookies}{[cookies]}"
    assert not hasattr(cookies, "__dict__")


def test_cookie_length_limits():
    """`test_handshake_hostile` checks the minimum length on a real node."""
    assert check_cookie("~" * 255) == b"~" * 255
    Cookies("x" * 15).check_strength(beyond_loopback=False)
    Cookies("x" * 16).check_strength(beyond_loopback=True)
    with pytest.raises(ConfigurationError, match="fewer than 16 characters"):
        Cookies("x" * 15).check_strength(beyond_loopback=True)
