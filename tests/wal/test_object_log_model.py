"""Model check of the object store WAL: every rule is necessary, and together they suffice within small bounds."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import pytest

from tests.support.specs import load

MODELS = [load("object_log"), load("object_log_merge")]


@pytest.mark.parametrize(
    ("model", "rule"),
    [
        pytest.param(model, rule.name, id=f"{model.__name__}-{rule.name}")
        for model in MODELS
        for rule in fields(model.Rules)
    ],
)
def test_omitting_any_rule_violates_an_invariant(model: Any, rule: str) -> None:
    _, broken, steps = model.breaks(rule)
    assert broken not in ("", "limit") and len(steps) >= 4


@pytest.mark.extended
@pytest.mark.parametrize(
    ("model", "bounds"), [pytest.param(model, bounds, id=str(bounds)) for model in MODELS for bounds in model.CHECKED]
)
def test_all_rules_together_hold(model: Any, bounds: object) -> None:
    count, broken, steps = model.explore(model.Rules(), bounds)
    assert (broken, steps) == ("", []) and count > 1000
