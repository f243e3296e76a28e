"""Checks that options are read from the erl flags in the same way as ``erl`` reads them."""

import socket
import subprocess

import pytest

from barnacle_trio import ConfigurationError, NodeName
from barnacle_trio._node.config import options as options_module
from barnacle_trio._node.config.erl_flags import _MAX_FILE_BYTES, erl_flags, split_words
from barnacle_trio._node.config.options import NodeOptions
from tests.support.platforms import HOME_VARIABLE


def options(flags, **environ):
    return NodeOptions.from_erl_flags({"ERL_FLAGS": flags, **environ})


def error_message(flags):
    with pytest.raises(ConfigurationError) as info:
        options(flags)
    return str(info.value)


TEXTS = [
    "-a x y -b",
    "-a 'x y' \"p q\" z",
    r"-a x\ y \'b \"c \\ d",
    r"-a 'x\y' " + r'"x\\y"',
    r"-a 'it\'s b'",
    r'-a "a\"b" c',
    "-a '' \"\" b''c",
    "-a \"x'y\" 'x\"y'",
    "-a 'never closed",
    "-a ends\\",
    "-a x'y z'\"w v\"u",
    "   ",
]


def run_erl(erlang, *arguments, **environ):
    """Run ``erl`` without the flags of the test suite, and return its lines of output."""
    env = erlang.environ(**{"ERL_ZFLAGS": "", **environ})
    del env["ERL_EPMD_PORT"]  # Some releases would turn it into a flag.
    result = subprocess.run(
        [erlang.path, *arguments],
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=30,
        check=True,
    )
    return result.stdout.decode(errors="replace").split("\n")[:-1]


def erl_words(erlang, **environ):
    """Return the arguments that ``erl`` passes to the emulator, after its built-in ones."""
    words = run_erl(erlang, "-emu_args_exit", **environ)
    return [word for word in words[words.index("-home") + 2 :] if word != "--"]


def test_split_words_matches_erl(erlang):
    for text in TEXTS:
        assert split_words(text) == erl_words(erlang, ERL_FLAGS=text)


def test_whitespace_separates_words():
    assert split_words(" \t-a\r\nb\v\fc ") == ["-a", "b", "c"]
    assert split_words("a\u00a0b") == ["a\u00a0b"]


def test_variable_order_matches_erl(erlang):
    environ = {"ERL_ZFLAGS": "-c 3", "ERL_FLAGS": "-b 2 -extra x", "ERL_AFLAGS": "-a 1 -extra -y"}
    assert erl_words(erlang, **environ)[:6] == ["-a", "1", "-b", "2", "-c", "3"]
    assert erl_flags(environ) == [("a", ["1"]), ("b", ["2"]), ("c", ["3"])]


def test_emulator_flags_are_skipped():
    flags = "plain -name a@h -- more +P 1000 -hidden +K true - -setcookie c"
    found = erl_flags({"ERL_FLAGS": flags})
    assert found == [("name", ["a@h"]), ("hidden", []), ("setcookie", ["c"])]


def test_defaults(monkeypatch):
    monkeypatch.delenv("ERL_AFLAGS", raising=False)
    monkeypatch.setenv("ERL_FLAGS", "-name app@h")
    found = NodeOptions.from_erl_flags()  # Reads os.environ.
    assert found == options("-name app@h") == NodeOptions(name=NodeName("app@h"))
    assert found.cookie is None
    assert found.start_epmd
    assert (found.tls, found.ipv6, found.hidden, found.short_names) == (False,) * 4
    assert (found.listen_ports, found.epmd_port, found.listen_host) == (None,) * 3


def test_all_flags_together():
    found = options(
        "-name app@10.0.0.7 -setcookie 's3 cret' -setcookie db@10.0.0.8 other -hidden "
        "-proto_dist inet6_tls -start_epmd false -erl_epmd_port 9100 "
        "-kernel inet_dist_listen_min 9100 inet_dist_listen_max 9110 logger_level debug "
        "-pa ebin -noshell"
    )
    assert found == NodeOptions(
        name=NodeName("app@10.0.0.7"),
        cookie="s3 cret",
        cookies={NodeName("db@10.0.0.8"): "other"},
        hidden=True,
        listen_ports=(9100, 9110),
        start_epmd=False,
        epmd_port=9100,
        proto_dist="inet6_tls",
    )
    assert found.tls
    assert found.ipv6
    assert "cret" not in repr(found)
    assert "other" not in repr(found)
    assert isinstance(hash(found), int)


def args_file_flag(file):
    return f'-args_file "{file.as_posix()}"'  # A backslash would be an escape character.


def test_unreadable_args_file(tmp_path):
    file = tmp_path / "vm.args"
    flag = args_file_flag(file)
    assert "-args_file" in error_message("-name a@h -args_file")
    assert "-args_file" in error_message(f"-name a@h {flag}")
    file.write_text(flag)
    assert "-args_file" in error_message(f"-name a@h {flag}")
    file.write_bytes(b" " * _MAX_FILE_BYTES + b"-name a@h")
    assert "is longer than" in error_message(flag)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_args_file_with_wrong_encoding(tmp_path, encoding):
    file = tmp_path / "vm.args"
    comment = "B\u00fcro" if encoding == "cp1252" else "ours"  # ASCII in UTF-16 is valid UTF-8.
    file.write_text(f"-proto_dist inet_tls\n# {comment}\n", encoding=encoding)
    assert "save the file as UTF-8" in error_message(f"-name a@h {args_file_flag(file)}")


@pytest.mark.parametrize("first_line", ["", "# mine\n"])
@pytest.mark.parametrize("newline", ["\r\n", "\r"])
def test_args_file_with_byte_order_mark(tmp_path, caplog, first_line, newline):
    file = tmp_path / "vm.args"
    file.write_text(f"{first_line}-name a@h\n# comment\n-hidden\n", "utf-8-sig", newline=newline)
    found = options(f"-setcookie secret {args_file_flag(file)}")
    assert found == NodeOptions(name=NodeName("a@h"), cookie="secret", hidden=True)
    assert not caplog.records


VALID_FLAGS = {
    "-kernel net_ticktime 20 net_setuptime 3": {"net_ticktime": 20.0, "net_setuptime": 3.0},
    "-kernel erl_epmd_node_listen_port 9100": {"epmd_port": 9100},
    "-kernel dist_auto_connect once": {"auto_connect": "once"},
    "-kernel inet_dist_listen_max 9": {"listen_ports": None},
    "-kernel inet_dist_use_interface {127,0,0,1}": {"listen_host": "127.0.0.1"},
    "-kernel inet_dist_use_interface '{0, 0, 0, 0, 0, 0, 0, 1}'": {"listen_host": "::1"},
    "-kernel inet_dist_use_interface loopback": {"listen_host": "localhost"},
    "-kernel inet_dist_listen_options '[{ip, {10, 0, 0, 7}}]'": {"listen_host": "10.0.0.7"},
    "-kernel inet_dist_listen_options [inet,{ifaddr,loopback}]": {"listen_host": "localhost"},
    "-kernel inet_dist_listen_options [{ip,{0,0,0,0}}]": {"listen_host": None},
    "-kernel inet_dist_listen_options [{ipv6_v6only,true}]": {"listen_host": None},
    "-kernel inet_dist_use_interface {0,0,0,0} inet_dist_listen_options [{ip,loopback}]": {
        "listen_host": "localhost"
    },
    "-hidden false": {"hidden": False},
    "-hidden true": {"hidden": True},
    "-start_epmd true": {"start_epmd": True},
    "-dist_listen true": {"name": "a@h"},
    "-setcookie x -setcookie x": {"cookie": "x"},
    "-setcookie other -setcookie a@h own": {"cookie": "own", "cookies": {}},
    # The first occurrence wins, and -sname takes precedence over -name.
    "-name b@h": {"name": "a@h", "short_names": False},
    "-sname s@h": {"name": "s@h", "short_names": True},
    "-kernel inet_dist_listen_min 1 -kernel inet_dist_listen_min 2": {"listen_ports": (1, 1)},
}


def test_valid_values():
    for flags, expected in VALID_FLAGS.items():
        found = options(f"-name a@h {flags}")
        assert {name: getattr(found, name) for name in expected} == expected, flags
    assert options("-name b@h", ERL_AFLAGS="-name a@h").name == "a@h"
    assert options("-name app@fdaa:0:1::3").name.host == "fdaa:0:1::3"


def test_ignored_parameter_warns_once(caplog):
    for _ in range(2):
        options("-name a@h -kernel net_tickintensity 8")
    assert [record.getMessage() for record in caplog.records] == [
        "-kernel net_tickintensity has no effect on a Python node"
    ]


@pytest.mark.parametrize(
    ("value", "warns"),
    [("[{ip,{127,0,0,1}}]", False), ("[{backlog,5}]", True), ("[{ip,any},{backlog,5}]", True)],
)
def test_listen_options_other_than_the_address_warn(monkeypatch, caplog, value, warns):
    monkeypatch.setattr("barnacle_trio._node.config.options._warned_parameters", set())
    options(f"-name a@h -kernel inet_dist_listen_options {value}")
    assert ("inet_dist_listen_options" in caplog.text) == warns


PROBE = (
    "io:format('~s ~s ~s~n', [node(), erlang:get_cookie(), case application:get_env(kernel, "
    "inet_dist_listen_min) of {ok, P} -> integer_to_list(P); _ -> none end]), halt()."
)


@pytest.mark.slow
def test_options_match_erl(erlang, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "args").write_text("# -name no@127.0.0.1\n-args_file inner -name outer@127.0.0.1")
    (tmp_path / "inner").write_text("-setcookie ab#c\n-name 'in'ner@127.0.0.1 # more")
    base_flags = "-noshell -boot start_clean -start_epmd false -erl_epmd_port 9 -dist_listen false"
    for flags in (
        "-name a@127.0.0.1 -setcookie 'x y'",
        "-name a@127.0.0.1 -sname c@localhost -setcookie x",
        "-sname c -setcookie x",
        "-name a@127.0.0.1 -setcookie b@h x -setcookie y",
        "-name a@127.0.0.1 -setcookie y -setcookie a@127.0.0.1 own",
        "-name a@127.0.0.1 -setcookie y -kernel inet_dist_listen_min 9100 "
        "-kernel inet_dist_listen_min 9200",
        '-name a@127.0.0.1 -setcookie "it\'s\\"',
        "-args_file args",
        "-name first@127.0.0.1 -args_file args -kernel inet_dist_listen_min 9200",
    ):
        environ = {"ERL_FLAGS": flags, HOME_VARIABLE: str(tmp_path)}
        output = run_erl(erlang, *base_flags.split(), "-eval", PROBE, **environ)[-1]
        found = options(flags)
        port = found.listen_ports[0] if found.listen_ports else "none"
        assert output == f"{found.name} {found.cookie} {port}", flags


@pytest.mark.parametrize(
    ("flags", "host", "dns", "domain", "name"),
    [
        ("-sname app", "box.example.org", None, None, "app@box"),
        ("-name app", "box.example.org", None, None, "app@box.example.org"),
        ("-name app", "box", "box.svc.cluster.local", None, "app@box.svc.cluster.local"),
        ("-name app", "box", None, "example.org", "app@box.example.org"),
        ("-name app", "box", None, None, None),
        ("-name app", "x" * 64, None, "example.org", f"app@{'x' * 64}.example.org"),
    ],
)
def test_host_name_completion(monkeypatch, flags, host, dns, domain, name):
    def getaddrinfo(host, *_args, **_options):
        host.encode("idna")  # Rejects long labels, like the real function.
        if dns is None:
            raise socket.gaierror(-3, "Temporary failure in name resolution")
        return [(2, 1, 6, dns, ("::1", 0))]

    monkeypatch.setattr(socket, "gethostname", lambda: host)
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(options_module, "_resolver_domain", lambda: domain)
    if name is None:
        assert "this machine ('box') has no fully qualified domain name" in error_message(flags)
    else:
        assert (options(flags).name, options(flags).short_names) == (name, flags == "-sname app")


@pytest.mark.parametrize(
    ("content", "domain"),
    [
        ("nameserver 10.0.0.1\nsearch a.example b.example\n", "a.example"),
        ("domain example.org.\n", "example.org"),
        ("\ufeffdomain example.org\r\n", "example.org"),
        ("# search x\nnameserver 10.0.0.1\n", None),
        ("search\nsearch .\n", None),
        ("", None),
    ],
    ids=ascii,
)
def test_resolver_domain(tmp_path, content, domain):
    path = tmp_path / "resolv.conf"
    assert options_module._resolver_domain(path) is None
    path.write_text(content, "utf-8")
    assert options_module._resolver_domain(path) == domain


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("", "this node has no name"),
        ("-setcookie c -hidden", "this node has no name"),
        ("-name", "-name takes one value, got 0"),
        ("-name a@h b", "-name takes one value, got 2"),
        ("-name a.b@h", "letters, digits"),
        ("-name @h", "letters, digits"),
        ("-name ''", "letters, digits"),
        ("-name a@", "nothing after"),
        ("-name a@b@c", "more than one '@'"),
        ("-name a@[::1]", "without brackets"),
        ("-sname a@box.example", "must not contain dots"),
        ("-name a@h -setcookie", "-setcookie takes"),
        ("-name a@h -setcookie x y z", "-setcookie takes"),
        ("-name a@h -setcookie x -setcookie y", "two different cookies"),
        ("-name a@h -setcookie b@h x -setcookie b@h y", "two different cookies for b@h"),
        ("-name a@h -setcookie b x", "is not a node name"),
        ("-name a@h -hidden maybe", "-hidden must be"),
        ("-name a@h -start_epmd", "-start_epmd takes one value"),
        ("-name a@h -start_epmd no", "-start_epmd must be true or false"),
        ("-name a@h -erl_epmd_port 0", "must be a port"),
        ("-name a@h -erl_epmd_port 65536", "must be a port"),
        ("-name a@h -erl_epmd_port 00000000000009100", "must be a port"),
        ("-name a@h -erl_epmd_port http", "must be a port"),
        ("-name a@h -proto_dist inet_udp", "-proto_dist must be one of"),
        ("-name a@h -kernel inet_dist_listen_min", "pairs"),
        ("-name a@h -kernel inet_dist_listen_min -1", "pairs"),
        ("-name a@h -kernel inet_dist_listen_min 70000", "must be a port"),
        (
            "-name a@h -kernel inet_dist_listen_min 2 inet_dist_listen_max 1",
            "must be >= inet_dist_listen_min",
        ),
        (f"-name a@h -kernel net_ticktime {'9' * 5000}", "must be a whole number of seconds"),
        ("-name a@h -kernel inet_dist_use_interface all", "must be a tuple"),
        ("-name a@h -kernel inet_dist_listen_options [{ip,lopback}]", "must be a tuple"),
        ("-name a@h -kernel inet_dist_use_interface {127,0,0}", "must be a tuple"),
        ("-name a@h -kernel inet_dist_use_interface {127,0,0,256}", "must be a tuple"),
    ],
    ids=ascii,
)
def test_invalid_flags(flags, reason):
    assert reason in error_message(flags)


@pytest.mark.parametrize("words", ["SECRET %SECRET", "SECRET@ SECRET", "@SECRET ''"])
def test_error_for_a_stray_word_after_the_cookie_shows_neither(words):
    with pytest.raises(ConfigurationError, match="followed by two words") as caught:
        options(f"-name a@h -setcookie {words}")

    assert "SECRET" not in str(caught.value)
    assert caught.value.__context__ is None  # An error tracker could show that exception.


@pytest.mark.parametrize(
    "flags",
    [
        "-name 'a@h",
        "-sname 'a",
        "-name a@h -hidden 'true",
        "-name a@h -proto_dist 'inet_tcp",
        "-name a@h -kernel net_ticktime '60",
        "-name a@h -kernel inet_dist_use_interface '{127,0,0,1}",
        "-args_file 'vm.args",
    ],
)
@pytest.mark.parametrize("separator", [" ", "\n"], ids=["space", "line break"])
def test_error_for_an_unclosed_quote_does_not_show_the_cookie(flags, separator):
    with pytest.raises(ConfigurationError, match=r"-setcookie \.\.\.") as caught:
        options(f"{flags}{separator}-setcookie SECRET")

    assert "SECRET" not in f"{caught.value} {caught.value.__context__}"


def test_cookie_may_contain_the_name_of_its_flag():
    assert options("-name a@h -setcookie 'one -setcookie two").cookie == "one -setcookie two"


def test_errors_do_not_show_cookies():
    assert "SECRET" not in error_message("-name a@h -hidden setcookie SECRET")
    for more in ("-name a@h -setcookie SECRET2", "-name a@h -setcookie SECRET3 x y", ""):
        assert "SECRET" not in error_message(f"-setcookie SECRET {more}")
