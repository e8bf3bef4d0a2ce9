"""A checker that notices nothing proves nothing: with one rule switched off, a stated number of seeds finds it."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.testing.sim.run import play
from tests.testing.sim.mutants import MUTANTS

SOON_S = 40.0
"""What comes to its end at all mostly has by then."""


def found(name: str) -> str:
    """What the first seed that notices the mutant says, or nothing."""
    mutant = MUTANTS[name]
    for seed in range(1, mutant.seeds + 1):
        outcome = play(mutant.plan(seed), mutant.make, SOON_S)
        if outcome.failure.startswith("stuck"):  # A broken promise would have been found: it may be slow only.
            outcome = play(mutant.plan(seed), mutant.make)
        if outcome.failure:
            return f"seed {seed}: {outcome.failure}"
    return ""


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.parametrize("name", MUTANTS)
@pytest.mark.sampled(6)
def test_a_rule_switched_off_is_found(name: str, record_property: pytest.RecordProperty) -> None:
    said = found(name)
    assert said, f"{name} was not found in {MUTANTS[name].seeds} seeds"
    assert "TypeError" not in said, f"the mutant no longer fits what it changes: {said}"
    record_property(name, said)
    print(f"\n{name}: {said[:140]}")


def test_the_manual_names_every_rule_that_is_switched_off() -> None:
    page = (Path(__file__).parents[3] / "docs/concepts/safety-rules.md").read_text()
    assert [name for name in MUTANTS if f"`{name}`" not in page] == []
