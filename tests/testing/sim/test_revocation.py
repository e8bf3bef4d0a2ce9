"""Privilege revocation under faults, and detection of mutants of its rules."""

from __future__ import annotations

from math import inf
from typing import Any

import pytest

from elanus.app.server.roles import Roles
from elanus.meta.records import NodeRecord
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.api import rbac
from elanus.nodes.coordinator.enforcement.policy_propagation import PolicyPropagator
from elanus.nodes.protocols.contracts import POLICY_TTL_S
from elanus.nodes.proxy.access import PolicyCache
from elanus.nodes.proxy.proxy import Proxy
from elanus.testing.harness.standalone import World, play
from elanus.testing.sim.revocation import play_revocation
from elanus.testing.sim.run import make_cluster


@pytest.mark.parametrize(
    "seeds",
    [
        range(4),
        pytest.param(range(4, 8), marks=pytest.mark.extended),
        pytest.param(range(8, 160), marks=[pytest.mark.extended, pytest.mark.soak]),
    ],
    ids=["few", "more", "many"],
)
def test_revoked_privilege_is_never_honoured(seeds: range) -> None:
    for seed in seeds:
        outcome = play_revocation(seed)
        assert not outcome.failure, (seed, outcome.failure)


@pytest.mark.parametrize("sees_proxy", [False, True])
def test_new_leader_waits_although_it_has_not_seen_its_own_record(sees_proxy: bool) -> None:
    async def scenario(world: World) -> None:
        runtime = world.process.runtime
        records = {1: NodeRecord(role="proxy", node_id=1, address="a", controls_access=True)} if sees_proxy else {}
        started_s = runtime.clock.monotonic_s()
        await PolicyPropagator(runtime, Peers(records=records, follows_meta_store=True)).wait_for(1)
        assert runtime.clock.monotonic_s() - started_s > POLICY_TTL_S

    play(scenario)


class Trusting(Roles):
    """Mutant roles whose proxies cache the policy forever."""

    def proxy(self, *arguments: Any, **named: Any) -> Proxy:
        made = super().proxy(*arguments, **named)
        made.access = PolicyCache(self.context.runtime.clock, made.access.coordinator, inf)
        return made


def lends_and_believes(self: Any, node_id: int, known_version: int) -> None:
    """Mutant: assume that every policy reply is delivered."""
    RECORD_REFRESH(self, node_id, 1 << 60)


RECORD_REFRESH = PolicyPropagator.record_refresh
SWITCHED_OFF: dict[str, tuple[int, Any, str, Any]] = {
    "a proxy forgets what it has not heard confirmed": (4, None, "", None),
    "a revocation waits": (4, rbac, "revokes_access", lambda change: False),
    "who asks is noted": (32, PolicyPropagator, "record_refresh", lambda self, *who: None),
    "a proxy says what it has": (32, PolicyPropagator, "record_refresh", lends_and_believes),
    "a new coordinator waits for everybody": (32, PolicyPropagator, "_is_in_grace_period", lambda self: False),
}
"""For each rule: the number of seeds within which its mutant is detected, and the patch that disables it."""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "rule",
    [pytest.param(rule, marks=[pytest.mark.extended] if one[0] > 4 else []) for rule, one in SWITCHED_OFF.items()],
)
def test_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    seeds, position, name, instead = SWITCHED_OFF[rule]
    if position is not None:
        monkeypatch.setattr(position, name, instead)
    for seed in range(seeds):
        try:
            play_revocation(seed, make_cluster(Roles if position else Trusting))
        except AssertionError as error:
            assert "A1" in str(error)
            print(f"seed {seed}: {error}")
            return
    raise AssertionError(f"not found in {seeds} seeds")
