"""Model check of the broker WAL: every rule is necessary, and together they suffice within small bounds."""

from __future__ import annotations

from dataclasses import fields

import pytest

from tests.support.specs import load

model = load("broker_log")


@pytest.mark.extended
@pytest.mark.parametrize("rule", [rule.name for rule in fields(model.Rules)])
def test_omitting_any_rule_violates_an_invariant(rule: str) -> None:
    _, broken, steps = model.breaks(rule)
    assert broken not in ("", "limit") and len(steps) >= 4


@pytest.mark.extended
@pytest.mark.parametrize("bounds", model.CHECKED, ids=str)
def test_all_rules_together_hold(bounds: object) -> None:
    count, broken, steps = model.explore(model.Rules(), bounds)
    assert (broken, steps) == ("", []) and count > 1000
