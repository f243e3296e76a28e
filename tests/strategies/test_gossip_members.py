"""Tests of gossip membership: name checks, expiry and rate limits."""

from collections.abc import Collection

import pytest

from barnacle_trio._base.matching import matcher
from barnacle_trio._base.names import NodeName
from barnacle_trio.strategies._gossip import members as gossip
from barnacle_trio.strategies._gossip.packets import Packet, PacketError

LOCAL = NodeName("my_app@10.0.0.1")
LOCAL_IP = "10.0.0.1"
REMOTE_IP = "10.0.0.2"
NAME = NodeName("my_app@10.0.0.2")


def make_check(match=None, *, local=LOCAL, authenticated=False):
    return gossip.make_name_check(
        NodeName(local),
        None if match is None else matcher(match),
        authenticated=authenticated,
        is_local_address=lambda source: source in {LOCAL_IP, "127.0.0.1"},
    )


def make_members(match="*", **limits):
    return gossip.GossipMembers(LOCAL, make_check(match), gossip.GossipLimits(**limits))


def receive(members, name, now, *, kind="heartbeat", source=REMOTE_IP, session=b""):
    """Handle a packet and return its outcome, or the error message if it is ignored."""
    packet = Packet(kind=kind, name=NodeName(name), session=session)
    try:
        return members.handle_packet(packet, source, now)
    except PacketError as error:
        return str(error)


def failing_match(_name):
    raise KeyError("sensitive detail")


STRICT = {}  # Without a secret or a match, a node may announce only itself.
WITH_SECRET = {"authenticated": True}
WITH_MATCH = {"match": "worker@10.*"}


@pytest.mark.parametrize(
    ("options", "name", "source", "error"),
    [
        (STRICT, "my_app@10.0.0.2", "10.0.0.2", None),
        (STRICT, "my_app@fd00::2", "fd00::2", None),
        (STRICT, "my_app@fd00:0::2", "fd00::2", None),
        (STRICT, "my_app@10.0.0.1", "10.0.0.1", None),
        (STRICT, "other@10.0.0.2", REMOTE_IP, "base name differs from this node's; use match="),
        (STRICT, "my_app@10.0.0.3", REMOTE_IP, "differs from the sender's; use match="),
        (STRICT, "my_app@fd00::3", "fd00::2", "differs from the sender's"),
        (STRICT, "my_app@elsewhere.example", REMOTE_IP, "hostname, not an IP address; use match="),
        (STRICT, "my_app@127.0.0.1", "10.0.0.2", "a loopback address"),
        (STRICT, "my_app@::1", "10.0.0.2", "a loopback address"),
        (STRICT, "my_app@localhost", "10.0.0.2", "a loopback address"),
        (STRICT, "my_app@127.0.0.1", LOCAL_IP, None),
        (STRICT, "my_app@localhost", "127.0.0.1", None),
        (STRICT, LOCAL, REMOTE_IP, "this node's own name"),
        ({"local": "my_app@one.example"}, "my_app@two.example", REMOTE_IP, None),
        (
            {"local": "my_app@one.example"},
            "my_app@10.0.0.9",
            REMOTE_IP,
            "differs from the sender's",
        ),
        *(
            case
            for options in (WITH_MATCH, {**WITH_MATCH, **WITH_SECRET})
            for case in (
                (options, "worker@10.9.9.9", REMOTE_IP, None),
                (options, "worker@11.0.0.1", REMOTE_IP, "rejected by match="),
                (options, NAME, REMOTE_IP, "rejected by match="),
            )
        ),
        (WITH_SECRET, "other@elsewhere.example", REMOTE_IP, None),
        (WITH_SECRET, "other@127.0.0.1", REMOTE_IP, "a loopback address"),
        ({"match": "*"}, "other@127.0.0.1", REMOTE_IP, "a loopback address"),
        ({"match": failing_match}, NAME, REMOTE_IP, r"^match raised KeyError$"),
    ],
)
def test_name_check(options, name, source, error):
    if error is None:
        make_check(**options)(NodeName(name), source)
        return
    with pytest.raises(PacketError, match=error):
        make_check(**options)(NodeName(name), source)


def test_member_expires_after_silence():
    members = make_members(expire_after=15)
    assert receive(members, LOCAL, 0, source=LOCAL_IP) == "echo"
    assert receive(members, NAME, 0) == "new"
    assert receive(members, NAME, 1) == "known"
    for now in range(1, 17):
        members.record_activity(now)
        assert members.names == {NAME}
    receive(members, "b@10.0.0.3", 17)
    assert members.names == {"b@10.0.0.3"}
    assert receive(members, NAME, 18) == "new"


def test_outage_does_not_expire_members():
    members = make_members(expire_after=15, max_interval=5)
    for _ in range(100):
        receive(members, NAME, 7.0)
    assert members.listening_time == 0
    members.record_activity(10_000)
    assert members.names == {NAME}
    assert members.listening_time == 6  # A gap counts for at most max_interval + 1 seconds.
    for now in range(10_001, 10_012):
        members.record_activity(now)
    assert members.names == frozenset()


def test_warm_up_lasts_max_interval():
    members = make_members(max_interval=5)
    for now, expected in ((100, False), (104.9, False), (105, True)):
        members.record_activity(now)
        assert members.is_warmed_up is expected


def test_goodbye_must_match_sender():
    members = make_members()
    receive(members, NAME, 0, session=b"1")
    for forged in ({"source": "10.0.0.9", "session": b"1"}, {"session": b"0"}):
        error = receive(members, NAME, 1, kind="goodbye", **forged)
        assert error == "the goodbye is not from the sender of the node's heartbeats"
    assert members.names == {NAME}
    assert receive(members, NAME, 1, kind="goodbye", session=b"1") == "left"
    assert receive(members, NAME, 1, kind="goodbye", session=b"1") == "unknown"
    assert receive(members, LOCAL, 1, kind="goodbye", source=LOCAL_IP) == "unknown"
    assert not members.names
    assert receive(members, NAME, 2, session=b"2") == "new"


RATE_LIMIT_ERROR = "too many new names per second (max_new_names)"


def test_new_name_rate_limits():
    members = make_members(max_new_names=10, max_names=10_000, expire_after=1e9)
    assert [receive(members, f"a{number}@h", 0) for number in range(26)] == ["new"] * 25 + [
        RATE_LIMIT_ERROR
    ]
    for basename, now, allowed in (("b", 0, 25), ("c", 2, 20)):
        for number in range(200):
            outcome = receive(members, f"{basename}{number}@h", now, source=f"10.0.{number}.1")
            assert outcome == ("new" if number < allowed else RATE_LIMIT_ERROR)
    assert receive(members, "a0@h", 2) == "known"


@pytest.mark.parametrize("limits", [{"max_names": 3}, {"max_new_names": 0.6}])
def test_overload_lasts_for_expire_after(limits):
    members = make_members(**limits, expire_after=15)
    for number in range(3):
        assert receive(members, f"a{number}@h", 0, source=f"10.0.{number}.1") == "new"
    assert not members.is_overloaded(0)
    assert "max_n" in receive(members, "b@h", 1, source="10.0.9.1")
    assert members.is_overloaded(15.9)
    assert not members.is_overloaded(16)
    assert "max_n" in receive(members, "b@h", 1.5, source="10.0.9.1")
    assert receive(members, "a0@h", 3, source="10.0.0.1") == "known"
    assert members.is_overloaded(16), "a known node's heartbeat must not end the overload"
    if "max_names" in limits:  # A node that leaves frees a slot.
        assert receive(members, "a1@h", 3, kind="goodbye", source="10.0.1.1") == "left"
        assert receive(members, "b@h", 3) == "new"


def test_flood_does_not_expire_members():
    members = make_members(expire_after=15)
    receive(members, NAME, 0)
    for second in range(1, 100):  # During the flood, only 0.1 s per second is listening time.
        members.record_activity(second)
        for tenth in range(1, 10):
            members.record_drop(None, second + tenth / 10)
    assert members.names == {NAME}
    assert members.is_overloaded(100)
    assert members.listening_time == pytest.approx(1 + 98 * 0.1)


def test_noisy_source_affects_only_itself():
    members = make_members(expire_after=15)
    receive(members, NAME, 0, source=REMOTE_IP)
    for second in range(1, 21):
        members.record_activity(second)
        members.record_drop("10.6.6.6", second + 0.5)
        assert not members.is_overloaded(second + 0.5)
    assert members.listening_time == pytest.approx(20)
    assert not members.names, "the silent node must have expired"
    members.record_drop(REMOTE_IP, 21)
    assert members.is_overloaded(21), "the dropped packet may have announced another node"


def test_tables_are_bounded():
    members = make_members()
    for number in range(3 * gossip.MAX_TRACKED_SOURCES):
        receive(members, f"a{number}@h", number / 3000, source=f"10.0.{number >> 8}.{number & 255}")
    assert len(members.names) <= 61
    tables = [value for value in vars(members).values() if isinstance(value, Collection)]
    assert max(map(len, tables)) == gossip.MAX_TRACKED_SOURCES


def test_packet_rate_limits():
    members = make_members()
    assert (
        sum(members.allow_packet("a", 0.5) for _ in range(1000))
        == gossip.MAX_SOURCE_PACKETS_PER_SECOND
    )
    assert not members.is_overloaded(0.5)
    assert members.allow_packet("b", 0.5)
    allowed = sum(members.allow_packet(str(number), 0.6) for number in range(10_000))
    assert allowed == gossip.MAX_PACKETS_PER_SECOND - gossip.MAX_SOURCE_PACKETS_PER_SECOND - 1
    assert members.is_overloaded(0.6)
    assert not members.allow_packet("c", 1.4)
    assert members.allow_packet("a", 1.5)
