"""Tests for `erlang_hosts`: parsing the file as Erlang does, and querying the port mappers."""

import base64
import os
import random
import re

import pytest
import trio

from barnacle_trio import ConfigurationError, NodeName, erlang_hosts
from barnacle_trio._base.names import check_host
from barnacle_trio.strategies._files import MAX_BAD_LINES
from barnacle_trio.strategies._hosts_file import MAX_HOSTS, parse_hosts
from tests.support.beam import open_beam
from tests.support.epmd_lab import Hosts, own_epmd, registered
from tests.support.platforms import HOME_VARIABLE, WINDOWS, needs_loopback_addresses, set_home
from tests.support.strategies import ask, kind_and_nodes, reason

LOCAL = NodeName("my_app@127.0.0.1")
OTHERS = ("127.0.0.2", "127.0.0.3")


def parsed_hosts(text):
    return list(parse_hosts(text).hosts)


def bad_lines(text):
    return parse_hosts(text).bad


GOOD = {
    "": [],
    "\n\n % nothing\n": [],
    "'a.example.com'.\n'b.example.com'.\n": ["a.example.com", "b.example.com"],
    "'a.example.com'.": ["a.example.com"],
    "'a'. 'b'.%c'.\n\t'c' % c\n .": ["a", "b", "c"],
    "a.\nb_1.\n": ["a", "b_1"],
    "'a'.\n'a'.": ["a"],
    "'10.0.0.7'.\n'fd00::7'.": ["10.0.0.7", "fd00::7"],
    r"'\x61\x{62}\143\d'.": [],
    r"'\x61\x{62}\143'.": ["abc"],
    "'a'.\r\n'b'.\r\n": ["a", "b"],
    "% caf\u00e9\n'a'.": ["a"],
}


@pytest.mark.parametrize("text", GOOD)
def test_hosts_keep_their_order(text):
    assert parsed_hosts(text) == GOOD[text]


@pytest.mark.parametrize("newline", ["\r\n", "\r"])
async def test_byte_order_mark_and_line_ends(tmp_path, newline):
    path = tmp_path / "hosts"
    path.write_text("% ours\n'127.0.0.1'.\n", "utf-8-sig", newline=newline)
    async with own_epmd():
        assert kind_and_nodes(await ask(erlang_hosts(path))) == ("complete", set())


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
async def test_other_encodings_are_refused(tmp_path, encoding):
    path = tmp_path / "hosts"
    path.write_text("% caf\u00e9\n'127.0.0.1'.\n", encoding)
    answer = await ask(erlang_hosts(path))
    assert answer.kind == "failed"
    assert "save the file as UTF-8" in str(answer.error)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a.example.com.", "a host name with dots must be in single quotes"),
        ('"a.example.com".', "put the host in single quotes, not double quotes"),
        ("'a'", "expected a period after \"'a'\""),
        ("'a', 'b'.", "expected a period after \"'a'\""),
        ("'a", "expected a period after \"'a\\n'\""),
        ("{a, b}.", "expected a host name in single quotes"),
        ("A.", "expected a host name in single quotes"),
        (".", "expected a host name in single quotes"),
        ("\0\0'a'\0.\xff", "expected a period after \"'a'\""),
        ("''.", "'' is not a host name"),
        ("'a b'.", "'a b' is not a host name"),
        ("'a@b'.", "'a@b' is not a host name"),
        ("'[::1]'.", "'[::1]' is not a host name"),
        (r"'a\n'.", r"'a\n' is not a host name"),
        (r"'a\^'b'.", r"'a\x07b' is not a host name"),
        (r"'\x{110000}'.", r"'\ufffd' is not a host name"),
        ("'\u00e9'.", r"'\xe9' is not a host name"),
        (f"'{'a' * 300}'.", "is not a host name"),
        ("receive.", "receive is a reserved word and must be in single quotes"),
        ("maybe.", "maybe is a reserved word and must be in single quotes"),
    ],
)
def test_bad_line_is_reported_with_number(text, reason):
    assert parsed_hosts(f"'first'.\n% one\n{text}\n'last'.\n") == ["first", "last"]
    [(number, message)] = bad_lines(f"'first'.\n% one\n{text}\n'last'.\n")
    assert number == 3
    assert reason in message


def test_parsing_is_bounded():
    many = "".join(f"'h{number}'.\n" for number in range(100_000))
    assert len(parsed_hosts(many)) == MAX_HOSTS
    assert bad_lines(many) == [(MAX_HOSTS + 1, f"only the first {MAX_HOSTS} hosts are read")]
    junk = bad_lines("?\n" * 100_000)
    assert len(junk) == MAX_BAD_LINES + 1
    assert junk[-1] == (MAX_BAD_LINES + 1, "too many errors; the rest of the file was ignored")
    # Parsing time must be linear in the size of the file.
    assert parsed_hosts("'" * 100_000) == []
    assert parsed_hosts("'" + "\\'" * 100_000) == []
    assert parsed_hosts("%\n " * 100_000) == []


FRAGMENTS = [
    "'a.example.com'", "'b'", "c", "d1_X", "'10.0.0.7'", "'fd00::7'", r"'\x65'", r"'\146\x{67}'",
    "'a b'", "''", "maybe_not", "E", '"s"', "1", "{f}", "'g", "h.i", "if", "-j", "'k''l'", "(",
    ".", ". ", ".\n", ".%\n", " .\n", "\n", " ", "% c. 'x'.\n", ",", "'.'", ".\t", ".\r\n", "..\n",
]  # fmt: skip


def random_files(number):
    """Generate files that mostly consist of valid entries, with occasional random fragments."""
    chance = random.Random(7)
    files = []
    for _ in range(number):
        text = ""
        for _ in range(chance.randint(0, 5)):
            text += chance.choice(FRAGMENTS[:11]) + chance.choice([".\n", ". ", ".%\n", " .\r\n"])
            if chance.random() < 0.15:
                text += chance.choice(FRAGMENTS)
        files.append(text)
    return files


@pytest.mark.slow
async def test_beam_reads_the_same_hosts(erlang, epmd_port, tmp_path):
    files = [*random_files(400), *GOOD, "'a'.\n'b'", "'a\nb'.", '"a".', "'a'.\n''.", "if."]
    for number, text in enumerate(files):
        folder = tmp_path / str(number)
        folder.mkdir()
        (folder / ".hosts.erlang").write_bytes(text.encode())
    answers = []
    async with own_epmd(), open_beam(erlang) as beam:
        before = await beam.eval("{ok, Folder} = file:get_cwd(), Folder")
        # Use several calls, because reading many files is slow on a busy machine.
        for first in range(0, len(files), 50):
            last = min(first + 50, len(files)) - 1
            answer = await beam.eval(
                f"""[begin
                  ok = file:set_cwd("{tmp_path}/" ++ integer_to_list(N)),
                  case net_adm:host_file() of
                    {{error, _}} -> refused;
                    Hosts ->
                      [try base64:encode(atom_to_binary(H)) catch _:_ -> none end || H <- Hosts]
                  end
                end || N <- lists:seq({first}, {last})]"""
            )
            answers += _parsed(answer)
        assert await beam.eval(f"file:set_cwd({before})") == "ok"
    read = 0
    refused = 0
    for text, theirs in zip(files, answers, strict=True):
        ours = parse_hosts(text)
        if theirs is None:
            assert ours.bad, text
            refused += 1
        elif not ours.bad:
            assert list(ours.hosts) == list(dict.fromkeys(theirs)), text
            read += 1
        else:
            # Erlang accepts terms that are not hosts, and leaves them for the caller to reject.
            assert list(ours.hosts) == [host for host in dict.fromkeys(theirs) if _fits(host)], text
    assert min(read, refused) > 50


def _fits(host):
    try:
        check_host(NodeName(f"n@{host}"))
    except ValueError:
        return False
    return True


def _parsed(answers):
    found = []
    for entry in re.finditer(r"refused|\[((?:[^\[\]])*)\]", answers[1:-1]):
        if entry[0] == "refused":
            found.append(None)
            continue
        words = re.findall(r'none|<<"([^"]*)">>|<<>>', entry[1])
        found.append([base64.b64decode(word).decode() for word in words])
    return found


def listing(path, *hosts):
    path.write_text("".join(f"'{host}'.\n" for host in hosts))
    return path


@pytest.fixture
async def mapper(epmd_port):
    """Provide a port mapper on three addresses with two nodes, one of which has our base name."""
    async with own_epmd(*OTHERS), registered("my_app", "other"):
        yield


@needs_loopback_addresses
async def test_nodes_are_named_after_their_host(mapper, tmp_path):
    path = listing(tmp_path / "hosts", "127.0.0.1", *OTHERS, "localhost")
    assert kind_and_nodes(await ask(erlang_hosts(path), LOCAL)) == (
        "complete",
        {
            *("other@127.0.0.1", "my_app@127.0.0.2", "other@127.0.0.2", "my_app@127.0.0.3"),
            *("other@127.0.0.3", "my_app@localhost", "other@localhost"),
        },
    )
    some = erlang_hosts(path, match=["nobody", "*@127.0.0.3"])
    assert kind_and_nodes(await ask(some, LOCAL)) == (
        "complete",
        {"my_app@127.0.0.3", "other@127.0.0.3"},
    )


@needs_loopback_addresses
async def test_short_local_name_shortens_hosts(mapper, tmp_path):
    path = listing(tmp_path / "hosts", "db1.example.com", "127.0.0.2")
    trio.socket.set_custom_hostname_resolver(Hosts({"db1.example.com": "127.0.0.1"}))
    strategy = erlang_hosts(path, match="other")
    short = await ask(strategy, "me@web1")
    long = await ask(strategy, "me@web1.example.com")
    assert kind_and_nodes(short) == ("complete", {"other@db1", "other@127.0.0.2"})
    assert kind_and_nodes(long) == ("complete", {"other@db1.example.com", "other@127.0.0.2"})


@needs_loopback_addresses
async def test_down_hosts_and_bad_lines_are_partial(mapper, epmd_port, tmp_path):
    path = listing(tmp_path / "hosts", "127.0.0.2", "127.0.0.9", "no.such.host.invalid")
    answer = await ask(erlang_hosts(path))
    assert kind_and_nodes(answer) == ("partial", {"my_app@127.0.0.2", "other@127.0.0.2"})
    assert f"no port mapper answers at '127.0.0.9', port {epmd_port}" in reason(answer)
    assert "no.such.host.invalid" in reason(answer)
    path.write_text("'127.0.0.2'.\n\n127.0.0.3.\n")
    answer = await ask(erlang_hosts(path, match="other"))
    assert kind_and_nodes(answer) == ("partial", {"other@127.0.0.2"})
    assert reason(answer) == f"{path}:3: expected a host name in single quotes"


@needs_loopback_addresses
async def test_all_hosts_down_versus_no_hosts(tmp_path):
    path = listing(tmp_path / "hosts", *(f"127.0.1.{number}" for number in range(1, 9)))
    answer = await ask(erlang_hosts(path))
    assert kind_and_nodes(answer) == ("failed", set())
    assert reason(answer).endswith("; and 5 more")
    path.write_text("127.0.0.2.\n")
    assert (await ask(erlang_hosts(path))).kind == "failed"
    assert kind_and_nodes(await ask(erlang_hosts(listing(path)))) == ("complete", set())


@needs_loopback_addresses
async def test_search_path_matches_erlang(mapper, tmp_path, monkeypatch):
    here, home, root = folders = [tmp_path / name for name in ("here", "home", "root")]
    for folder in folders:
        folder.mkdir()
    monkeypatch.chdir(here)
    set_home(monkeypatch, home)
    monkeypatch.setenv("ROOTDIR", str(root))
    strategy = erlang_hosts(match="other")
    answer = await ask(strategy)
    assert (answer.kind, reason(answer)) == (
        "failed",
        f"no such file: .hosts.erlang, {home / '.hosts.erlang'}, {root / '.hosts.erlang'}",
    )
    for folder, host in ((root, "127.0.0.3"), (home, "127.0.0.2"), (here, "127.0.0.1")):
        listing(folder / ".hosts.erlang", host)
        assert kind_and_nodes(await ask(strategy)) == ("complete", {f"other@{host}"})
    # As in Erlang, an existing but unusable file ends the search.
    (here / ".hosts.erlang").unlink()
    (here / ".hosts.erlang").mkdir()
    answer = await ask(strategy)
    problem = "Permission denied" if WINDOWS else "Is a directory"
    assert (answer.kind, reason(answer)) == ("failed", f".hosts.erlang: {problem}")
    monkeypatch.delenv(HOME_VARIABLE)
    monkeypatch.delenv("ROOTDIR")
    (here / ".hosts.erlang").rmdir()
    assert reason(await ask(strategy)) == "no such file: .hosts.erlang"


@needs_loopback_addresses
async def test_file_is_reread(mapper, tmp_path):
    path = listing(tmp_path / "hosts", "127.0.0.2")
    strategy = erlang_hosts(path, match="other")
    assert kind_and_nodes(await ask(strategy)) == ("complete", {"other@127.0.0.2"})
    stamp = path.stat()
    listing(path, "127.0.0.3")
    os.utime(path, ns=(stamp.st_atime_ns, stamp.st_mtime_ns))  # Keep the size, mtime and inode.
    assert kind_and_nodes(await ask(strategy)) == ("complete", {"other@127.0.0.3"})
    path.unlink()
    answer = await ask(strategy)
    assert (answer.kind, reason(answer)) == ("failed", f"no such file: {path}")


async def test_unreadable_file_fails(tmp_path):
    pipe = tmp_path / "pipe"
    long = tmp_path / "long"
    long.write_bytes(b"%" * (1 << 20) + b"\n")
    if not WINDOWS:
        os.mkfifo(pipe)
        assert reason(await ask(erlang_hosts(pipe))) == f"{pipe}: it is not a regular file"
    assert reason(await ask(erlang_hosts(long))) == f"{long}: it is longer than 1048576 bytes"
    assert "no such file" in reason(await ask(erlang_hosts(tmp_path / "hosts" / "absent")))


def test_arguments_and_repr():
    with pytest.raises(ConfigurationError, match="match"):
        erlang_hosts(match=7)
    assert repr(erlang_hosts()) == "erlang_hosts()"
    assert repr(erlang_hosts("hosts.erlang", match="a*")) == (
        "erlang_hosts('hosts.erlang', match='a*')"
    )
