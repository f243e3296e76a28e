"""Protects the cookie against reflected challenges and against guessing.

The handshake digest is MD5(cookie, challenge) ("Distribution Protocol", section "Distribution
Handshake"). It contains neither a name nor a direction. This allows a reflection attack by a peer
that does not know the cookie:

1. It dials us and receives our challenge.
2. It makes us dial it, and sends our own challenge back.
3. It replays our response on the first connection.

Each node has a `ChallengeRegistry` that prevents this. A relay between two *different* nodes cannot
be detected within this protocol. To prevent that, use TLS or a network that attackers cannot reach.

Wrong cookies are first rate-limited per pair of address and node name. Neither is enough by itself:
honest peers may share an address (behind a NAT, or on this host), and anybody can claim a name. A
second limit applies to all unknown peers together. When that limit is exceeded, chance decides
which attempts are checked, so an honest peer that retries eventually succeeds. A peer that has
authenticated before, with the same address and name, is exempt from the second limit as long as it
stays within the first. No peer is locked out permanently.
"""

import hashlib
import hmac
import secrets
from collections import OrderedDict
from collections.abc import Callable

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.rates import TokenBucket

# A challenge is recognised as ours for this many seconds after its handshake has ended.
CHALLENGE_TTL = 300.0
# The number of retired challenges that are kept. The same limit applies to answered challenges.
MAX_REMEMBERED_CHALLENGES = 65_536

# Each rate limit allows a burst of events, and then one event per interval (in seconds).
# Wrong cookies from one address with one name:
PEER_GUESS_BURST = 10
PEER_GUESS_INTERVAL = 5.0
# Wrong cookies from all unknown peers together:
TOTAL_GUESS_BURST = 256
TOTAL_GUESS_INTERVAL = 0.01
# Digests that we send to one address without getting a valid digest back. The receiver of a digest
# can guess the cookie offline, or relay the digest.
UNANSWERED_DIGEST_BURST = 64
UNANSWERED_DIGEST_INTERVAL = 1.0

# The number of keys that each rate limiter tracks. The most recently used keys are kept.
MAX_LIMITER_KEYS = 10_000


def digest(cookie: bytes, challenge: int) -> bytes:
    """Return the 16 bytes that prove knowledge of ``cookie`` to the issuer of ``challenge``."""
    material = cookie + str(challenge).encode("ascii")
    return hashlib.md5(material, usedforsecurity=False).digest()


def digest_matches(cookie: bytes, challenge: int, peer_digest: bytes) -> bool:
    """Return whether a peer's digest is correct. The comparison takes constant time."""
    return hmac.compare_digest(digest(cookie, challenge), peer_digest)


class ChallengeRegistry:
    """Tracks the challenges that a node has issued, and the challenges that it has answered.

    Pending challenges are never evicted, since the number of handshakes is limited. A challenge
    that is still pending after `CHALLENGE_TTL` is retired, since no handshake takes that long.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # These map challenges to the time of issue and the time of retirement, oldest first.
        self._pending: OrderedDict[int, float] = OrderedDict()
        self._retired: BoundedDict[int, float] = BoundedDict(MAX_REMEMBERED_CHALLENGES)
        self._answered: BoundedDict[int, None] = BoundedDict(MAX_REMEMBERED_CHALLENGES)

    def issue(self) -> int:
        """Return a new unsigned 32-bit challenge. Call `retire` when its handshake ends.

        The challenge has not been issued or answered recently, so old digests are useless for it.
        """
        self._expire()
        while True:
            challenge = secrets.randbits(32)
            if not self.is_ours(challenge) and challenge not in self._answered:
                self._pending[challenge] = self._clock()
                return challenge

    def retire(self, challenge: int) -> None:
        """Record that the handshake which used ``challenge`` has ended. This is idempotent."""
        if self._pending.pop(challenge, None) is not None:
            self._retired[challenge] = self._clock()
        self._expire()

    def is_ours(self, challenge: int) -> bool:
        """Return whether this node issued the challenge recently, and so must not answer it.

        An honest peer's random challenge equals one of ours with a probability below 1 in 65,000,
        even when the registry is full.
        """
        if challenge in self._pending:
            return True
        retired_at = self._retired.get(challenge)
        return retired_at is not None and self._clock() - retired_at < CHALLENGE_TTL

    def record_answered(self, challenge: int) -> None:
        self._answered[challenge] = None

    def _expire(self) -> None:
        cutoff = self._clock() - CHALLENGE_TTL

        while self._pending and next(iter(self._pending.values())) <= cutoff:
            challenge, issued_at = self._pending.popitem(last=False)
            self._retired[challenge] = issued_at + CHALLENGE_TTL

        while self._retired and next(iter(self._retired.values())) <= cutoff:
            self._retired.popitem(last=False)


class KeyedRateLimiter:
    """A rate limiter with one token bucket per key.

    Only the hash of each key is stored, because the keys are chosen by peers.
    """

    def __init__(self, burst: int, interval: float, clock: Callable[[], float]) -> None:
        self._burst = burst
        self._interval = interval
        self._clock = clock
        self._buckets: BoundedDict[int, TokenBucket] = BoundedDict(MAX_LIMITER_KEYS)

    def __contains__(self, key: object) -> bool:
        return hash(key) in self._buckets

    def touch(self, key: object) -> TokenBucket:
        """Return the bucket for a key, creating it if necessary, and mark it as recently used."""
        bucket = self._buckets.get(hash(key))
        if bucket is None:
            bucket = TokenBucket(self._burst, self._interval, self._clock())
        self._buckets[hash(key)] = bucket
        return bucket

    def allows(self, key: object) -> bool:
        """Return whether a token is available for the key."""
        bucket = self._buckets.get(hash(key))
        return bucket is None or bucket.has_token(self._clock())

    def charge(self, key: object) -> None:
        """Take a token for the key, even if that makes the bucket's token count negative."""
        self.touch(key).force_take(self._clock())


class GuessLimiter:
    """Limits how often connecting peers can present a wrong cookie."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._total = TokenBucket(TOTAL_GUESS_BURST, TOTAL_GUESS_INTERVAL, clock())
        # A known peer has authenticated before with the same address and name.
        self._known_peers = KeyedRateLimiter(PEER_GUESS_BURST, PEER_GUESS_INTERVAL, clock)
        self._unknown_peers = KeyedRateLimiter(PEER_GUESS_BURST, PEER_GUESS_INTERVAL, clock)

    def allows_attempt(self, address: str, name: str) -> bool:
        """Return whether a peer with this address and claimed name may be sent a challenge."""
        peer = (address, name)
        if peer in self._known_peers:
            if self._known_peers.allows(peer):
                return True
        elif not self._unknown_peers.allows(peer):
            return False
        return self._total.has_token(self._clock())

    def record_failure(self, address: str, name: str) -> None:
        peer = (address, name)
        is_known = peer in self._known_peers
        if not (is_known and self._known_peers.allows(peer)):
            self._total.force_take(self._clock())

        limiter = self._known_peers if is_known else self._unknown_peers
        limiter.charge(peer)

    def record_success(self, address: str, name: str) -> None:
        self._known_peers.touch((address, name))
