"""Tests of the messages and state machines of a member, without a network."""

from random import Random
from unittest.mock import Mock

import pytest

from barnacle_trio import Atom, NodeName, Pid, RemoteProtocolError
from barnacle_trio._owners.names import merging, messages
from barnacle_trio._owners.names.name_table import MAX_RESOLVER_BYTES, NameTable
from barnacle_trio._owners.names.partitions import (
    DIAL_ORDER_WINDOW,
    LOSS_RETENTION,
    MAX_LOSS_REPORTS,
    LossHistory,
)
from barnacle_trio.etf import EncodeError, Fun, decode, encode

HERE, A, B, C, BEAM, OTHER = map(
    NodeName, ("here@sim", "a@sim", "b@sim", "c@sim", "beam@sim", "other@sim")
)
LOCAL_NODE = Atom(HERE)
PID, OTHER_PID = (Pid(node=Atom(node), id=7, serial=0, creation=1) for node in (A, B))
ENTRY = messages.NameEntry(Atom("x"), PID)
C_NODE_ENTRY = messages.NameEntry((Atom("c"), 1), OTHER_PID, registrar=A)
CAST = Atom("$gen_cast")


@pytest.mark.parametrize(
    "message",
    [
        messages.Connect(1, PID),
        messages.Ack(tag=1, peer_tag=2),
        messages.InSync(),
        messages.LockSet(PID, True, 3),
        messages.LockSet(PID, False, None),
        messages.Resolved([ENTRY, messages.NameDeletion(b"y")], (A, B), (C_NODE_ENTRY,), 5),
        messages.NewNodes([messages.NameDeletion(1.5)], (C_NODE_ENTRY,), (A,), [PID, OTHER_PID]),
        messages.NewNodes([ENTRY], (), (), PID),
        messages.LostConnection(A, 2**59, -5, B),
        messages.RemoveConnection(A),
    ],
)
def test_message_round_trip(message):
    assert round_trip(messages.to_term(message, LOCAL_NODE)) == message


def round_trip(term):
    message = messages.from_term(decode(encode(term)))
    if isinstance(message, messages.Resolved | messages.NewNodes):
        return message._replace(changes=messages.read_changes(message.changes))
    return message


def test_packed_entry_cannot_be_forged():
    packed = messages.pack(ENTRY)
    assert messages.unpack(packed) == ENTRY
    term = messages.to_term(messages.NewNodes([packed], (), (), PID), LOCAL_NODE)
    assert round_trip(term) == messages.NewNodes([ENTRY], (), (), PID)
    with pytest.raises(RemoteProtocolError, match="malformed"):
        messages.read_changes([decode(encode(packed))])


def test_oversized_resolver_is_rejected():
    table = NameTable(Mock())
    large = b"p" + (MAX_RESOLVER_BYTES).to_bytes(4) + bytes(MAX_RESOLVER_BYTES - 4)
    with pytest.raises(EncodeError, match="at most 4096 bytes, got 4097"):
        table.put(ENTRY._replace(method=Fun(large)))
    assert not len(table)


@pytest.mark.parametrize(
    "term",
    [
        (CAST, (Atom("new_nodes"), LOCAL_NODE, 1, [], [], [])),
        (CAST, (Atom("new_nodes"), LOCAL_NODE, [], [], [], [])),
        (CAST, (Atom("new_nodes"), LOCAL_NODE, [], [], [(Atom("no name"), 8)], [])),
        (CAST, (Atom("resolved"), LOCAL_NODE, [], [], Atom("unused"), [1], 1)),
        (CAST, (Atom("lock_set"), LOCAL_NODE, True, [])),
        (CAST, (Atom("init_connect"), 8, LOCAL_NODE, PID)),
        (Atom("lost_connection"), LOCAL_NODE, 1, LOCAL_NODE),
        (Atom("remove_connection"), b"a@sim"),
    ],
)
def test_malformed_message_is_rejected(term):
    with pytest.raises(RemoteProtocolError, match="malformed"):
        messages.from_term(term)


def test_unrelated_terms_are_ignored():
    for term in (1, (CAST, 1), (CAST, (Atom("async_del_name"), 1, 2)), (Atom("hello"),)):
        assert messages.from_term(term) is None


def test_malformed_names_are_rejected():
    with pytest.raises(RemoteProtocolError, match="a global name is malformed"):
        messages.read_names([(Atom("x"), PID, Atom("no fun"))])
    with pytest.raises(RemoteProtocolError, match="a change of global names is malformed"):
        messages.read_changes([(Atom("update"), 1)])


def test_connect_carries_version():
    hello = (Atom("locker"), Atom("no_longer_a_pid"), {}, PID)
    for version in (5, 8, 9):
        term = (CAST, (Atom("init_connect"), (version, 1), LOCAL_NODE, hello))
        assert messages.from_term(term) == messages.Connect(1, PID, min(version, 8))


def test_read_registration():
    method = ENTRY.method
    assert messages.read_registration((Atom("register"), Atom("x"), PID, method)) == ENTRY
    external = (Atom("register_ext"), Atom("x"), PID, method, Atom(B))
    assert messages.read_registration(external) == ENTRY._replace(registrar=B)
    for bad in ((*external[:4], Atom("no name")), (*external[:3], 1, Atom(B)), external[:4], 1):
        assert messages.read_registration(bad) is None


# -- lost connections ---------------------------------------------------------------------------


def test_loss_is_recorded_once():
    history = LossHistory(HERE)
    assert history.record(messages.LostConnection(A, 1, 5, B), 0.0)
    assert not history.record(messages.LostConnection(A, 1, 5, B), 1.0)
    assert not history.record(messages.LostConnection(A, 1, 4, B), 1.0)
    assert history.record(messages.LostConnection(A, 1, 6, B), 2.0)
    assert history.record(messages.LostConnection(A, 2, 1, B), 3.0)  # The node was restarted.
    assert history.record(messages.LostConnection(B, 1, 1, A), 4.0)
    assert history.record(messages.LostConnection(C, 1, 1, B), 4.0 + 2 * LOSS_RETENTION)
    assert len(history._reports) == 1


def test_separated_nodes():
    history = LossHistory(HERE)
    history.record(messages.LostConnection(A, 1, 1, B), 0.0)
    history.record(messages.LostConnection(C, 1, 1, HERE), 0.0)
    history.record(messages.LostConnection(C, 1, 2, C), 0.0)  # A node cannot lose itself.
    assert list(history.separated_from(B, 1.0)) == [(A, True)]
    assert list(history.separated_from(A, 1.0)) == [(B, False)]
    assert list(history.separated_from(B, DIAL_ORDER_WINDOW + 1)) == [(A, False)]
    assert list(history.separated_from(C, 1.0)) == []
    assert history.last_to_lose_us() == C
    history.forget(B, A)
    assert list(history.separated_from(B, 1.0)) == []
    assert not history.record(messages.LostConnection(A, 1, 1, B), 2.0)


def test_loss_history_is_bounded():
    history = LossHistory(HERE)
    for number in range(MAX_LOSS_REPORTS + 10):
        history.record(messages.LostConnection(NodeName(f"n{number}@sim"), 1, 1, A), 0.0)
    assert len(history._reports) == len(history._separated) == MAX_LOSS_REPORTS


# -- misbehaving peers --------------------------------------------------------------------------

LOCKER, BEAM_LOCKER = (Pid(node=Atom(node), id=1, serial=0, creation=1) for node in (HERE, BEAM))


class FakeDriver:
    """A `MergeDriver` that only records what it is asked to do."""

    def __init__(self):
        self.time = 0.0
        self.sent = []
        self.closed = []
        self.locks = 0
        self.unlocked = 0
        self.commits = 0
        # `__getattr__` supplies the remaining methods.
        self.merges = merging.MergeCoordinator(HERE, LOCKER, NameTable(Mock()), self, Random(1))

    def now(self):
        return self.time

    def send(self, peer, message):
        self.sent.append((peer, message))

    def close(self, peer):
        self.closed.append(peer)
        self.merges.peer_gone(peer)

    def lock(self, nodes, _lockers):
        self.locks += 1
        self.locked_peers = nodes

    def unlock(self):
        self.unlocked += 1

    def commit(self, *_args):
        self.commits += 1

    def __getattr__(self, _name):
        return lambda *_args, **_named: None

    def connect_peer(self, version=8, *, is_beam=True):
        self.merges.peer_up(BEAM, is_beam=is_beam)
        self.merges.on_message(BEAM, messages.Connect(5, BEAM_LOCKER, version))

    def advance(self, seconds):
        self.time += seconds
        self.merges.on_timer()


@pytest.fixture
def driver():
    return FakeDriver()


def test_old_version_is_not_merged(driver):
    driver.connect_peer(version=7)
    assert driver.sent == [(BEAM, messages.Connect(1, LOCKER)), (BEAM, messages.InSync())]
    driver.advance(100)
    assert driver.locks == 0
    assert not driver.closed
    driver.merges.peer_gone(BEAM)
    driver.connect_peer()
    assert driver.sent[2:] == [(BEAM, messages.Connect(2, LOCKER)), (BEAM, messages.Ack(2, 5))]


def test_stalled_peer_is_disconnected(driver):
    driver.connect_peer()
    driver.advance(1)
    assert driver.locks == 1
    driver.merges.on_lock_result(True)
    driver.advance(merging.MERGE_TIMEOUT - 1)
    assert not driver.closed
    driver.advance(1)
    assert driver.closed == [BEAM]


@pytest.mark.parametrize(
    "message", [messages.Connect(6, BEAM_LOCKER), messages.Cancel(1)], ids=["greeting", "cancel"]
)
def test_out_of_step_peer_is_disconnected(driver, message):
    driver.connect_peer()
    driver.merges.on_message(BEAM, messages.Cancel(77))  # From an old attempt.
    assert not driver.closed
    driver.merges.on_message(BEAM, message)
    assert driver.closed == [BEAM]


def test_commit_survives_disconnect(driver):
    driver.connect_peer()
    for _ in range(9):  # Another node holds the lock.
        driver.advance(100)
        driver.merges.on_lock_result(False)
    driver.advance(100)
    driver.merges.on_lock_result(True)
    driver.merges.on_message(BEAM, messages.LockSet(BEAM_LOCKER, True, 1))
    driver.merges.on_message(BEAM, messages.Exchange([], 1))
    driver.merges.on_compared([], [], equal=True)
    assert driver.commits == 0
    driver.merges.on_message(BEAM, messages.Resolved([], (OTHER,), (), 1))
    assert driver.commits == 1
    driver.merges.on_message(
        BEAM, messages.LockSet(BEAM_LOCKER, False, None)
    )  # From an old attempt.
    driver.merges.peer_gone(BEAM)
    assert driver.unlocked == 9
    driver.merges.on_committed()
    assert driver.unlocked == 10
    assert driver.merges.known == set()
    assert driver.merges.absent() == {OTHER}
    driver.connect_peer()
    assert driver.merges.next_deadline <= driver.time + merging.MERGE_JITTER


def test_full_merge_only_if_names_differ(driver):
    driver.merges.known.add(OTHER)
    driver.merges.on_message(OTHER, messages.NewNodes([], (), (BEAM,), [LOCKER, BEAM_LOCKER]))
    driver.connect_peer(is_beam=False)
    driver.advance(1)
    assert driver.locked_peers == {BEAM}
    driver.merges.on_lock_result(True)
    driver.merges.on_compared([], [], equal=False)
    driver.advance(1)
    assert driver.locked_peers == {BEAM, OTHER}


def test_disconnect_releases_lock(driver):
    for attempt in range(1, 4):
        driver.connect_peer()
        driver.advance(1)
        driver.merges.on_lock_result(True)
        driver.merges.peer_gone(BEAM)
        assert driver.unlocked == attempt


def test_useless_peer_lock_is_refused(driver):
    driver.connect_peer()
    driver.merges.on_message(BEAM, messages.LockSet(BEAM_LOCKER, True, 99))  # For an old attempt.
    assert driver.sent[-1] == (BEAM, messages.LockSet(LOCKER, False, None))
    driver.merges.on_message(BEAM, messages.LockSet(BEAM_LOCKER, True, 1))
    driver.merges.on_lock_result(False)
    assert driver.sent[-1] == (BEAM, messages.LockSet(LOCKER, False, 5))


def test_beam_node_must_be_introduced(driver):
    for introduced in (True, False):
        driver.merges.peer_up(BEAM, is_beam=True)
        driver.merges.on_message(BEAM, messages.InSync())
        if introduced:
            driver.merges.on_message(
                OTHER, messages.NewNodes([], (), (BEAM,), [LOCKER, BEAM_LOCKER])
            )
            assert driver.merges.known == {BEAM}
        driver.advance(merging.INTRODUCTION_TIMEOUT)
        assert driver.closed == ([] if introduced else [BEAM])
        driver.merges.peer_gone(BEAM)


def test_stale_introduction_starts_merge(driver):
    for seconds, message in (
        (1, messages.InSync()),
        (merging.INTRODUCTION_TIMEOUT, messages.Connect(1, LOCKER)),
    ):
        driver.merges.on_message(OTHER, messages.NewNodes([], (), (BEAM,), [LOCKER, BEAM_LOCKER]))
        driver.advance(seconds)
        driver.merges.peer_up(BEAM, is_beam=True)
        assert driver.sent[-1] == (BEAM, message)
        driver.merges.peer_gone(BEAM)


def test_ignored_disconnect_request_closes(driver):
    driver.connect_peer()
    driver.merges.expect_disconnect(BEAM)
    assert not driver.merges.is_member(BEAM)
    driver.advance(merging.DISCONNECT_TIMEOUT - 1)
    assert not driver.closed
    driver.advance(1)
    assert driver.closed == [BEAM]
