"""The challenge registry, and the rate limits that protect the cookie."""

import secrets

import pytest

from barnacle_trio._base.errors import CookieRejected, PeerUnreachable
from barnacle_trio._beam.connections import challenges as challenges_module
from barnacle_trio._beam.connections.challenges import (
    MAX_LIMITER_KEYS,
    PEER_GUESS_BURST,
    PEER_GUESS_INTERVAL,
    TOTAL_GUESS_BURST,
    TOTAL_GUESS_INTERVAL,
    UNANSWERED_DIGEST_BURST,
    UNANSWERED_DIGEST_INTERVAL,
    ChallengeRegistry,
    GuessLimiter,
    KeyedRateLimiter,
    digest,
)
from tests.support import handshakes
from tests.support.handshakes import (
    COOKIE,
    Clock,
    challenged_acceptor,
    new_registry,
    reply_message,
    sent,
    status,
)


def test_challenge_expires_after_ttl():
    clock = Clock()
    challenges = ChallengeRegistry(clock)
    challenge = challenges.issue()
    clock.now += 200
    assert challenges.is_ours(challenge)
    challenges.retire(challenge)
    challenges.retire(challenge)
    clock.now += 299
    assert challenges.is_ours(challenge)
    clock.now += 2
    assert not challenges.is_ours(challenge)
    forgotten = challenges.issue()  # This one is never retired.
    assert len({*challenges._pending, *challenges._retired}) == 1
    clock.now += 301
    challenges.issue()
    assert challenges.is_ours(forgotten)
    clock.now += 301
    challenges.issue()
    assert not challenges.is_ours(forgotten)


def test_pending_challenges_are_not_evicted(monkeypatch):
    monkeypatch.setattr(challenges_module, "MAX_REMEMBERED_CHALLENGES", 10)
    challenges = new_registry()
    pending = [challenges.issue() for _ in range(20)]
    retired = []
    for _ in range(50):
        retired.append(challenges.issue())
        challenges.retire(retired[-1])
    assert len({*challenges._pending, *challenges._retired}) == 30
    assert all(map(challenges.is_ours, pending))
    assert [challenges.is_ours(challenge) for challenge in retired] == [False] * 40 + [True] * 10


def test_known_challenges_are_not_reissued(monkeypatch):
    draws = iter([5, 5, 6, 5, 6, 7, 8])
    monkeypatch.setattr(secrets, "randbits", lambda _bits: next(draws))
    challenges = new_registry()
    assert (challenges.issue(), challenges.issue()) == (5, 6)
    challenges.retire(5)
    challenges.record_answered(7)
    assert challenges.issue() == 8


def test_answered_challenge_is_not_issued(monkeypatch):
    """Otherwise the peer could echo the initiator's digest as a valid acknowledgement."""
    draws = iter([1, 2])
    monkeypatch.setattr(secrets, "randbits", lambda _bits: next(draws))
    assert (
        handshakes.challenge_in(
            sent(handshakes.feed_initiator(status(b"ok") + handshakes.challenge_message(1)))
        )
        == 2
    )


def test_challenges_are_unique_uint32():
    challenges = new_registry()
    drawn = [challenges.issue() for _ in range(1000)]
    assert len(set(drawn)) == 1000
    assert all(0 <= challenge < 2**32 for challenge in drawn)
    assert max(drawn) > 2**31


@pytest.mark.parametrize("ending", ["done", "error", "eof", "close"])
def test_handshake_end_retires_challenge(ending):
    clock = Clock()
    challenges = ChallengeRegistry(clock)
    acceptor, challenge = challenged_acceptor(challenges=challenges)
    match ending:
        case "done":
            acceptor.receive(reply_message(1, digest(COOKIE, challenge)))
        case "error":
            with pytest.raises(CookieRejected):
                acceptor.receive(reply_message(1, bytes(16)))
        case "eof":
            with pytest.raises(PeerUnreachable):
                acceptor.eof()
        case "close":
            acceptor.close()
            acceptor.close()
    clock.now += 301
    assert not challenges.is_ours(challenge)


def guess(guesses, address, name):
    allowed = guesses.allows_attempt(address, name)
    if allowed:
        guesses.record_failure(address, name)
    return allowed


@pytest.mark.parametrize(
    ("address", "name", "is_known", "allowed"),
    [
        # One name at one address is limited, even if it has authenticated before.
        ("10.0.0.1", "a@h", False, PEER_GUESS_BURST + 60 / PEER_GUESS_INTERVAL + 1),
        (
            "10.0.0.1",
            "a@h",
            True,
            PEER_GUESS_BURST
            + 60 / PEER_GUESS_INTERVAL
            + TOTAL_GUESS_BURST
            + 60 / TOTAL_GUESS_INTERVAL
            + 2,
        ),
        # Changing the name and the address for limiter guess does not avoid the total limit.
        ("10.0.{}.1", "a{}@h", False, TOTAL_GUESS_BURST + 60 / TOTAL_GUESS_INTERVAL + 1),
    ],
)
def test_guesses_are_rate_limited(address, name, is_known, allowed):
    clock = Clock(0.0)
    guesses = GuessLimiter(clock)
    if is_known:
        guesses.record_success(address, name)
    attempts = 0
    for number in range(20_000):
        attempts += guess(guesses, address.format(number % 200), name.format(number))
        clock.now += 0.003
    assert 0 < attempts <= allowed
    if not is_known and "{" not in name:
        guess(guesses, address, name)  # Use up a token that may just have been refilled.
        assert not guesses.allows_attempt(address, name)
        assert guesses.allows_attempt(address, "other@h")
        assert guesses.allows_attempt("10.0.0.2", name)
        clock.now += (PEER_GUESS_BURST + 1) * PEER_GUESS_INTERVAL
        assert guesses.allows_attempt(address, name), "the limit must recover"
    assert all(type(key) is int for key in guesses._unknown_peers._buckets), "expected hashes"


def test_digests_are_rate_limited():
    clock = Clock(0.0)
    digests = KeyedRateLimiter(UNANSWERED_DIGEST_BURST, UNANSWERED_DIGEST_INTERVAL, clock)
    given = 0
    for _ in range(10_000):
        if digests.allows("10.0.0.1"):
            given += 1
            digests.charge("10.0.0.1")
        clock.now += 0.01
    assert given <= UNANSWERED_DIGEST_BURST + 100 / UNANSWERED_DIGEST_INTERVAL + 1
    assert digests.allows("10.0.0.2")


def test_limiter_memory_is_bounded():
    clock = Clock(0.0)
    guesses, digests = (
        GuessLimiter(clock),
        KeyedRateLimiter(UNANSWERED_DIGEST_BURST, UNANSWERED_DIGEST_INTERVAL, clock),
    )
    for number in range(2 * MAX_LIMITER_KEYS):
        guesses.allows_attempt("10.0.0.1", f"c{number}@h")
        guesses.record_failure("10.0.0.1", f"a{number}@h")
        guesses.record_success("10.0.0.1", f"b{number}@h")
        digests.charge(f"10.{number}")
    for limiter in guesses._known_peers, guesses._unknown_peers, digests:
        assert len(limiter._buckets) == MAX_LIMITER_KEYS
