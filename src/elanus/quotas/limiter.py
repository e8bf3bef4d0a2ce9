"""A token bucket rate limiter.

An admitted request may overdraw its bucket, so that an insert larger than one second's allowance can pass at all; later
requests are refused until the debt is repaid. In any T seconds a limit admits at most its allowance for T + `BURST_S`
seconds, plus one request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from elanus.base.lru import LruCache

BURST_S: Final = 1.0
"""The burst size, in seconds of the rate."""
BUCKET_COUNT_MAX: Final = 65536
"""The number of buckets tracked. The least recently used is evicted, and starts full when next used."""


class RateLimit(msgspec.Struct, frozen=True):
    """A limit of `rate` units per second, shared by all requests with the same `key`."""

    key: str
    rate: float


type TakeTokens = Callable[[tuple[RateLimit, ...], float], Awaitable[None]]
"""Takes an amount from all of the limits, or from none and raises RateLimitError."""


class Bucket(msgspec.Struct, frozen=True):
    """A bucket's state: `ahead` units had been taken ahead of the rate at time `at_s`."""

    ahead: float
    at_s: float

    def ahead_at(self, now_s: float, rate: float) -> float:
        return max(self.ahead - rate * (now_s - self.at_s), 0.0)


class Limiter:
    """A set of token buckets. The caller supplies the time."""

    def __init__(self) -> None:
        self._buckets: LruCache[str, Bucket] = LruCache(BUCKET_COUNT_MAX)

    def take(self, limits: Sequence[RateLimit], amount: float, now_s: float, part: float = 1.0) -> RateLimit | None:
        """Take `amount` from all limits, or from none and return the first that is exhausted.

        `part` is this limiter's share of each rate.
        """
        taken: list[tuple[str, float]] = []
        for limit in limits:
            rate = limit.rate * part
            bucket = self._buckets.peek(limit.key)
            ahead = 0.0 if bucket is None else bucket.ahead_at(now_s, rate)
            if ahead >= rate * BURST_S:
                return limit
            taken.append((limit.key, ahead + amount))
        for key, ahead in taken:
            self._buckets.put(key, Bucket(ahead, now_s))
        return None
