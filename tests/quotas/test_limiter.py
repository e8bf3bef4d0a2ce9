"""The rate limiter, checked against a queue-based reference and against the rate bound that it guarantees."""

from __future__ import annotations

import random
import re
from itertools import accumulate, combinations

import pytest

from elanus.quotas.limiter import BUCKET_COUNT_MAX, BURST_S, Limiter, RateLimit
from elanus.quotas.rates import Quota, QuotaLevel, parse_rates, rate_of_property


class Lines:
    """A reference limiter with one queue per limit.

    A call occupies its queue for amount / rate seconds, and is rejected if a queue is already `BURST_S` long.
    """

    def __init__(self) -> None:
        self.ends: dict[str, float] = {}

    def take(self, limits: list[RateLimit], amount: float, now_s: float) -> RateLimit | None:
        for limit in limits:
            if self.ends.get(limit.key, now_s) - now_s >= BURST_S:
                return limit
        for limit in limits:
            self.ends[limit.key] = max(self.ends.get(limit.key, now_s), now_s) + amount / limit.rate
        return None


@pytest.mark.parametrize("seed", range(20))
def test_limiter_matches_reference_and_respects_rate(seed: int) -> None:
    """Rates, amounts and times are sums of powers of two, so that both sides compute exactly."""
    rng = random.Random(seed)
    limits = [RateLimit(name, 2.0 ** rng.randint(-3, 5)) for name in ("cluster", "notes", "_default")]
    limiter, reference, now_s = Limiter(), Lines(), 1000.0
    passed: list[tuple[float, float]] = []
    refused = 0
    for _ in range(400):
        now_s += rng.choice((0, 0, 1, 8, 64)) / 64
        amount = float(rng.choice((1, 1, 2, 16)))
        over = limits[: rng.randint(1, 3)]
        refusal = limiter.take(over, amount, now_s)
        assert refusal == reference.take(over, amount, now_s)
        refused += refusal is not None
        if refusal is None:
            passed.append((now_s, amount))
    assert refused and passed
    before = [0.0, *accumulate(amount for _, amount in passed)]
    for first, last in combinations(range(len(passed)), 2):
        inside = before[last] - before[first]
        lasted_s = passed[last][0] - passed[first][0]
        assert inside <= limits[0].rate * (lasted_s + BURST_S), "all but the last call"


def test_shares_add_up_to_the_limit() -> None:
    """Two limiters with shares of 1/4 and 3/4 admit as much as one."""
    limit, seconds = RateLimit("insert", 8.0), 100
    counts = [0, 0]
    limiters = (Limiter(), Limiter())
    for step in range(seconds * 64):
        for index, part in enumerate((0.25, 0.75)):
            counts[index] += limiters[index].take([limit], 1.0, step / 64, part) is None
    assert counts[0] == pytest.approx(counts[1] / 3, rel=0.02)
    assert sum(counts) <= limit.rate * (seconds + BURST_S) + 2


def test_zero_share_admits_nothing() -> None:
    assert Limiter().take([RateLimit("insert", 8.0)], 1.0, 0.0, part=0.0) is not None


def test_number_of_tracked_limits_is_bounded() -> None:
    limiter = Limiter()
    limiter.take([RateLimit("first", 0.125)], 1.0, 0.0)
    assert limiter.take([RateLimit("first", 0.125)], 1.0, 0.0) is not None
    for number in range(BUCKET_COUNT_MAX):
        limiter.take([RateLimit(str(number), 0.125)], 1.0, 0.0)
    assert limiter.take([RateLimit("first", 0.125)], 1.0, 0.0) is None


def test_rates_are_parsed_from_settings() -> None:
    assert parse_rates(Quota.INSERT, "") == {}
    assert parse_rates(Quota.INSERT, "100") == {QuotaLevel.CLUSTER: 100.0}
    output = parse_rates(Quota.SEARCH, "cluster=100, collection=2.5 partition=1")
    assert output == {QuotaLevel.CLUSTER: 100.0, QuotaLevel.COLLECTION: 2.5, QuotaLevel.PARTITION: 1.0}
    for quota, text in (
        (Quota.INSERT, "shard=1"), (Quota.INSERT, "fast"), (Quota.INSERT, "0"), (Quota.INSERT, "collection=-1"),
        (Quota.DATABASE, "collection=1"), (Quota.INSERT, "nan"), (Quota.INSERT, "=1"),
    ):  # fmt: skip
        with pytest.raises(ValueError, match=re.escape(repr(text))):
            parse_rates(quota, text)


def test_rates_are_parsed_from_properties() -> None:
    """Properties stored before limits were enforced may hold anything, and must still load."""
    key = "collection.insertRate.max.mb"
    for text, rate in (("1.5", 1.5), ("0", 0.0), ("-1", None), ("many", None), ("nan", None), ("", None)):
        assert rate_of_property(Quota.INSERT, {key: text}) == rate
    assert rate_of_property(Quota.QUERY, {key: "1"}) is None
    assert rate_of_property(Quota.FLUSH, {key: "1"}) is None
