"""Rights that are taken away in foul weather, and how soon it shows when a rule behind that is switched off."""

from __future__ import annotations

from math import inf
from typing import Any

import pytest

from elanus.app.server.roles import Roles
from elanus.nodes.coordinator.api import rbac
from elanus.nodes.coordinator.enforcement.policy_propagation import PolicyHolders
from elanus.nodes.proxy.access import KnownAccess
from elanus.nodes.proxy.proxy import Proxy
from elanus.testing.sim.revocation import play_revocation
from elanus.testing.sim.run import make_cluster


@pytest.mark.parametrize(
    "seeds",
    [
        range(4),
        pytest.param(range(4, 24), marks=pytest.mark.extended),
        pytest.param(range(24, 160), marks=[pytest.mark.extended, pytest.mark.soak]),
    ],
    ids=["few", "more", "many"],
)
def test_nobody_uses_a_right_after_it_was_taken_away(seeds: range) -> None:
    for seed in seeds:
        outcome = play_revocation(seed)
        assert not outcome.failure, (seed, outcome.failure)


class Trusting(Roles):
    """Its proxies go by what they know for ever."""

    def proxy(self, *arguments: Any, **named: Any) -> Proxy:
        made = super().proxy(*arguments, **named)
        made.access = KnownAccess(self.context.runtime.clock, made.access.coordinator, inf)
        return made


def lends_and_believes(self: Any, node_id: int, known_version: int) -> None:
    """As if each answer arrived."""
    ASKS(self, node_id, 1 << 60)


ASKS = PolicyHolders.asks
SWITCHED_OFF: dict[str, tuple[int, Any, str, Any]] = {
    "a proxy forgets what it has not heard confirmed": (4, None, "", None),
    "a revocation waits": (4, rbac, "takes_away", lambda change: False),
    "who asks is noted": (32, PolicyHolders, "asks", lambda self, *who: None),
    "a proxy says what it has": (32, PolicyHolders, "asks", lends_and_believes),
    "a new coordinator waits for everybody": (32, PolicyHolders, "_is_young", lambda self: False),
}
"""Rules, within how many seeds it shows that one is off, and what is put in place of what."""


@pytest.mark.parametrize(
    "rule",
    [pytest.param(rule, marks=[pytest.mark.extended] if one[0] > 4 else []) for rule, one in SWITCHED_OFF.items()],
)
def test_a_rule_switched_off_is_found(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    seeds, place, name, instead = SWITCHED_OFF[rule]
    if place is not None:
        monkeypatch.setattr(place, name, instead)
    for seed in range(seeds):
        try:
            play_revocation(seed, make_cluster(Roles if place else Trusting))
        except AssertionError as error:
            assert "A1" in str(error)
            print(f"seed {seed}: {error}")
            return
    raise AssertionError(f"not found in {seeds} seeds")
