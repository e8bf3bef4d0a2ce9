"""The simulator detects each disabled rule within a stated number of seeds."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from elanus.testing.sim.run import play
from tests.testing.sim.mutants import MUTANTS

SEEDS_MAX = 64
"""Any change of timing reshuffles the runs. A mutant that one seed in seven detects escapes these once in 20,000."""
SOON_S = 40.0
"""Most runs that finish at all do so within this time."""


def found(name: str) -> str:
    """Return the failure of the first seed that detects the mutant, or ''."""
    mutant = MUTANTS[name]
    for seed in range(1, SEEDS_MAX + 1):
        outcome = play(mutant.plan(seed), mutant.make, SOON_S)
        if outcome.failure.startswith("stuck"):  # No guarantee was violated; the run may only be slow.
            outcome = play(mutant.plan(seed), mutant.make)
        if outcome.failure:
            return f"seed {seed}: {outcome.failure}"
    return ""


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.parametrize("name", MUTANTS)
@pytest.mark.sampled(3)
def test_disabled_rule_is_detected(name: str, record_property: pytest.RecordProperty) -> None:
    output = found(name)
    assert output, f"{name} was not found in {SEEDS_MAX} seeds"
    assert not re.search("TypeError|AttributeError", output), f"the mutant no longer fits what it changes: {output}"
    record_property(name, output)
    print(f"\n{name}: {output[:140]}")


def test_docs_list_every_mutant() -> None:
    page = (Path(__file__).parents[3] / "internals/safety-rules.md").read_text()
    assert [name for name in MUTANTS if f"`{name}`" not in page] == []
