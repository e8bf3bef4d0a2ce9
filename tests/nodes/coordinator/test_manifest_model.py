"""Model check of the shard manifest: every rule is necessary, and together they suffice within small bounds."""

from __future__ import annotations

from dataclasses import fields

import pytest

from tests.support.specs import load

model = load("manifest_model")
RULES = [rule.name for rule in fields(model.Rules)]


@pytest.mark.extended
@pytest.mark.sampled(4)
@pytest.mark.parametrize("rule", RULES)
def test_omitting_any_rule_violates_an_invariant(rule: str) -> None:
    _, broken, steps = model.explore(model.without(rule), model.tight_bounds(rule))
    assert broken and len(steps) >= 3


@pytest.mark.extended
def test_all_rules_together_hold() -> None:
    count, broken, steps = model.explore(model.Rules(), model.TIGHT)
    assert (broken, steps) == ("", []) and count > 10_000


@pytest.mark.extended
@pytest.mark.parametrize("bounds", model.CHECKED, ids=str)
@pytest.mark.sampled(1)
def test_all_rules_together_hold_within_wider_bounds(bounds: object) -> None:
    assert model.explore(model.Rules(), bounds)[1] == ""
