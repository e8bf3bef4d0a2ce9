"""Rolling upgrades under the simulator's faults: processes of two protocol versions run together."""

from __future__ import annotations

import msgspec
import pytest

from elanus.nodes.cluster import protocol_version
from elanus.testing.sim.plan import plan_upgraded
from elanus.testing.sim.run import play


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(1, 41))
@pytest.mark.sampled(2)
def test_every_guarantee_holds_during_an_upgrade(seed: int) -> None:
    outcome = play(plan_upgraded(seed))
    assert not outcome.failure, outcome.failure
    assert outcome.trace is not None and any("protocol.raised" in line for line in outcome.trace.lines())


@pytest.mark.extended
def test_raising_the_version_beside_an_older_node_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol_version, "_common_version", lambda nodes, protocol: protocol.newest)
    assert play(msgspec.structs.replace(plan_upgraded(1), faults=())).failure.startswith("U1")
