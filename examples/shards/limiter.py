"""A rate limiter whose tenants are divided among the workers. README.md says how to run it."""

import time
from dataclasses import dataclass

from barnacle_trio import Stored, remote

LIMIT = 100  # requests in one window
WINDOW = 60  # seconds


@dataclass(frozen=True)
class Decision:
    allowed: bool
    remaining: int
    resets_at: float


@dataclass
class Usage:
    resets_at: float
    used: int = 0


tenants = Stored("tenants", str, Usage)


@remote(shards=tenants)
def hit(tenant: str) -> Decision:
    """Count a request, unless the tenant has reached its limit."""
    usage = tenants.get(tenant)
    if usage is None or time.time() >= usage.resets_at:
        usage = tenants[tenant] = Usage(time.time() + WINDOW)
    if allowed := usage.used < LIMIT:
        usage.used += 1
    return Decision(allowed, LIMIT - usage.used, usage.resets_at)
