"""Where each system keeps the cookie file. The tests only pretend to run on that system."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from barnacle_trio._base.platform import files
from barnacle_trio._beam.connections.cookie import find_cookie_file


@pytest.mark.parametrize(
    ("platform", "variables", "folder"),
    [
        ("linux", {}, "home/.config/erlang"),
        ("darwin", {}, "home/Library/Application Support/erlang"),
        ("darwin", {}, "home/.config/erlang"),
        ("win32", {}, "home"),
        ("win32", {"HOMEDRIVE": "{}", "HOMEPATH": "/network"}, "network"),
        ("win32", {"HOMEPATH": "/network"}, "home"),
        ("win32", {"APPDATA": "{}/roaming"}, "roaming/erlang"),
    ],
)
def test_cookie_file_is_found_where_erlang_looks(
    tmp_path, monkeypatch, platform, variables, folder
):
    path = tmp_path / folder / ".erlang.cookie"
    path.parent.mkdir(parents=True)
    path.write_bytes(b"my_cookie\r\n")
    path.chmod(0o600)

    environ = {files.HOME_VARIABLE: str(tmp_path / "home")}
    environ |= {name: value.format(tmp_path) for name, value in variables.items()}
    monkeypatch.setattr(files, "belongs_to_another_user", lambda _info: False)
    monkeypatch.setattr(files, "sys", SimpleNamespace(platform=platform))
    assert find_cookie_file(environ) == b"my_cookie"


def test_published_file_replaces_no_other(tmp_path):
    first, second, path = (tmp_path / name for name in ("first", "second", "path"))
    first.write_bytes(b"first")
    second.write_bytes(b"second")
    files.publish_file(first, path)
    with pytest.raises(FileExistsError):
        files.publish_file(second, path)
    assert path.read_bytes() == b"first"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has files in memory")
def test_memory_file_needs_no_memfd(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    file, path = files.open_memory_file("key")
    with file:
        file.write("secret")
        file.flush()
        assert Path(path).read_text() == "secret"
        assert os.fstat(file.fileno()).st_nlink == 0  # A crash leaves nothing behind.
        assert not os.get_inheritable(file.fileno())
        assert str(Path(path).readlink()).startswith("/memfd:key")  # /dev/shm can be full.
