"""On a faulty broker, the simulator detects owners or readers that apply only part of the acceptance rule."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import msgspec
import pytest

from elanus.testing.sim.faults import Fault
from elanus.testing.sim.plan import BROKER_EVERY, BROKER_KINDS, LASTS_S, Plan, plan_cluster
from elanus.testing.sim.run import play
from tests.support.broken_acceptance import any_number, any_open, any_term, rule, trusting_broker_acks

SWITCHED_OFF: dict[str, Callable[[], AbstractContextManager[None]]] = {
    "an-open-of-any-term-counts": lambda: rule(any_open),
    "data-of-any-term-count": lambda: rule(any_term),
    "data-of-any-number-count": lambda: rule(any_number),
    "the-broker-is-believed": trusting_broker_acks,
}
SEEDS = 40


def with_copies(seed: int) -> Plan:
    """Return the seed's plan with constant message duplication."""
    plan = plan_cluster(seed)
    assert plan.log_on_broker
    copies = [Fault("broker_copies", host, 0.0, LASTS_S, 0.3) for host in BROKER_KINDS]
    return msgspec.structs.replace(plan, faults=(*copies, *plan.faults))


def found(name: str) -> str:
    """Return the failure of the first seed that detects the mutant, or ''."""
    for number in range(1, SEEDS + 1):
        with SWITCHED_OFF[name]():
            outcome = play(with_copies(number * BROKER_EVERY))
        if outcome.failure:
            return outcome.failure
    return ""


@pytest.mark.extended
@pytest.mark.soak
@pytest.mark.parametrize("name", SWITCHED_OFF)
def test_disabling_any_part_of_the_rule_is_detected(name: str) -> None:
    output = found(name)
    assert output, f"{name} was not found in {SEEDS} seeds"
    print(f"\n{name}: {output[:140]}")


@pytest.mark.extended
def test_complete_rule_passes() -> None:
    assert not play(with_copies(BROKER_EVERY)).failure


def test_docs_list_every_acceptance_mutant() -> None:
    page = (Path(__file__).parents[3] / "internals/safety-rules.md").read_text()
    assert [name for name in SWITCHED_OFF if f"`{name}`" not in page] == []
