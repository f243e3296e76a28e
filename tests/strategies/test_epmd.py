"""Tests for `local_epmd`, `epmd`, and Erlang's address format."""

import random
from ipaddress import IPv6Address, ip_address

import pytest

from barnacle_trio import ConfigurationError, NodeName, PeerUnreachable, RemoteProtocolError
from barnacle_trio.strategies import epmd, local_epmd, peers_of
from barnacle_trio.strategies._port_mappers import format_address
from tests.support.epmd_lab import own_epmd, registered, says, stand_in
from tests.support.strategies import ask, kind_and_nodes, reason


@pytest.fixture
async def mapper(epmd_port):
    async with own_epmd():
        yield


@pytest.mark.parametrize("local", ["my_app@10.0.0.7", "my_app@127.0.0.1", "my_app@fd00::7"])
async def test_local_epmd_uses_local_host(mapper, local):
    host = NodeName(local).host
    async with registered("my_app", "other", "third"):
        answer = await ask(local_epmd(), local)
        assert kind_and_nodes(answer) == ("complete", {f"other@{host}", f"third@{host}"})
    assert kind_and_nodes(await ask(local_epmd(), local)) == ("complete", set())


@pytest.mark.parametrize(
    "match",
    ["worker*", "worker*@10.0.0.1", lambda name: name.basename[-1] == "1", iter(["x", "w*1"])],
)
async def test_match_filters_nodes(mapper, match):
    strategy = local_epmd(match=match)
    async with registered("worker1", "rem_shell"):
        for _ in range(2):
            assert kind_and_nodes(await ask(strategy)) == ("complete", {"worker1@10.0.0.1"})


async def test_missing_or_invalid_mapper_fails(epmd_port, nursery):
    answer = await ask(local_epmd())
    assert kind_and_nodes(answer) == ("failed", set())
    assert isinstance(answer.error.__cause__, PeerUnreachable)
    assert str(epmd_port) in reason(answer)
    await stand_in(nursery, says(b"HTTP/1.1 400 Bad Request\r\n\r\n"), epmd_port)
    answer = await ask(local_epmd())
    assert kind_and_nodes(answer) == ("failed", set())
    assert isinstance(answer.error.__cause__, RemoteProtocolError)


async def test_predicate_error_is_a_bug(mapper):
    async with registered("other"):
        with pytest.raises(ZeroDivisionError):
            await ask(local_epmd(match=lambda _name: 1 / 0))


async def test_epmd_returns_its_list():
    listed = ["a@10.0.0.1", "b@fd00::1", "a@10.0.0.1", "my_app@10.0.0.1"]
    assert kind_and_nodes(await ask(epmd(listed))) == ("complete", set(listed))
    assert kind_and_nodes(await ask(epmd(iter(listed)))) == ("complete", set(listed))
    assert kind_and_nodes(await ask(epmd([]))) == ("complete", set())


@pytest.mark.parametrize(
    ("nodes", "match"),
    [
        (["good@10.0.0.1", "a10.0.0.1", "b@"], r"'a10\.0\.0\.1'.*'@'.*'b@'"),
        *((wrong, "list of node names") for wrong in ("a@10.0.0.1", b"b@10.0.0.1", None, 7)),
    ],
)
def test_invalid_arguments(nodes, match):
    with pytest.raises(ConfigurationError, match=match):
        epmd(nodes)
    with pytest.raises(ConfigurationError, match="glob"):
        local_epmd(match=7)


@pytest.mark.parametrize("make", [epmd, peers_of])
def test_error_lists_only_the_first_invalid_names(make):
    with pytest.raises(ConfigurationError, match=r"^'host0'.*'host2'.*; and 97 more$"):
        make([f"host{number}" for number in range(100)])


def test_repr_is_short():
    assert repr(local_epmd()) == "local_epmd()"
    assert repr(local_epmd(match="a*")) == "local_epmd(match='a*')"
    assert repr(epmd(["b@h", "a@h"])) == "epmd(['a@h', 'b@h'])"
    assert repr(epmd(f"{i}@h" for i in range(9))) == ("epmd(['0@h', '1@h', '2@h', ... 6 more])")


SPECIAL_GROUPS = [
    ("10.0.0.7", "10.0.0.7"), ("fd00::1", "fd00::1"),
    ("fdaa:0:16f0:a7b:1:2:3:4", "fdaa:0:16f0:a7b:1:2:3:4"),  # A single zero group is kept.
    ("FDAA:0:1:0:0:0:0:3", "fdaa:0:1::3"),
    ("1:0:0:2:3:0:0:4", "1::2:3:0:0:4"),  # The first of two equal runs is compressed.
    ("::", "::"), ("::1", "::1"), ("::2", "::0.0.0.2"), ("::1.2.3.4", "::1.2.3.4"),
    ("::ffff:1.2.3.4", "::ffff:1.2.3.4"), ("::ffff:0:102:304", "::ffff:0:102:304"),
    ("64:ff9b::1.2.3.4", "64:ff9b::102:304"), ("fe80::1", "fe80::1"), ("fe80:5::1", "fe80::1%05"),
    ("fe81:5::1", "fe81:5::1"), ("ff02:ffff:1:2:3:4:5:6", "ff02:0:1:2:3:4:5:6%065535"),
]  # fmt: skip


@pytest.mark.parametrize(("address", "text"), SPECIAL_GROUPS)
def test_address_format_edge_cases(address, text):
    assert format_address(ip_address(address)) == text


@pytest.mark.slow
def test_random_addresses_match_erlang(erlang, tmp_path):
    """The addresses contain many zeros, and the groups that `inet:ntoa/1` treats specially."""
    rng = random.Random(20)
    telling = [0, 0, 0, 0, 0, 1, 0xFF, 0x100, 0xFFFF, 0xFE80, 0xFEBF, 0xFF02, 0xFD00]
    addresses = [ip_address(address) for address, _ in SPECIAL_GROUPS if ":" in address]
    for _ in range(3000):
        groups = [rng.choice([*telling, rng.randrange(0x10000)]) for _ in range(8)]
        if rng.random() < 0.3:  # Start with a run of zeros, like an embedded IPv4 address.
            zeros = rng.randrange(9)
            groups[:zeros] = [0] * zeros
        addresses.append(IPv6Address(":".join(f"{group:x}" for group in groups)))
    file = tmp_path / "addresses"
    file.write_text("".join(f'"{address.exploded}".\n' for address in addresses))
    written = erlang.run(
        f'{{ok, Texts}} = file:consult("{file}"), '
        "Parse = fun(Text) -> element(2, inet:parse_address(Text)) end, "
        '[io:format("~s~n", [inet:ntoa(Parse(Text))]) || Text <- Texts]'
    )
    assert list(map(format_address, addresses)) == written.split()
