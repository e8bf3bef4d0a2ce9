"""Policies on times, and the JSON spellings of the array functions."""

import msgspec
import pytest

from elanus.access.row_policies import convert_exactly
from elanus.expr.filters import parse_filter
from elanus.expr.row_policies import bind_condition, parse_expression
from elanus.model.errors import BadParameterError
from elanus.model.row_policies import RowCondition
from tests.expr.reference import SCHEMA

NOON = "ISO '2026-01-31T12:00:00Z'"
LATER = "ISO '2026-02-01T00:00:00.5Z'"


@pytest.mark.parametrize(
    ("policy", "filter_text"),
    [
        ("ts == ISO '2026-01-31T13:00:00+01:00'", f"ts == {NOON}"),
        (f"ts in [{NOON}, {LATER}]", f"ts == {NOON} or ts == {LATER}"),
        ("json_contains(ai, 3)", "array_contains_any(ai, [3])"),
        ("JSON_CONTAINS_ALL(ai, [3, 4])", "array_contains_all(ai, [3, 4])"),
    ],
)
def test_policy_binds_like_its_filter(policy: str, filter_text: str) -> None:
    condition = RowCondition((parse_expression(policy, SCHEMA).predicate,), ())
    bound = bind_condition(msgspec.msgpack.encode(condition), SCHEMA)
    assert repr(bound.filter.root) == repr(parse_filter(filter_text, SCHEMA, {}).root)


def test_time_must_be_unambiguous() -> None:
    with pytest.raises(BadParameterError, match="with an offset"):
        parse_expression("ts == ISO '2026-01-31T12:00:00'", SCHEMA)
    for tag in (5, "", "2026-01-31T12:00:00Z' or true"):
        assert convert_exactly(tag, SCHEMA.field("ts")) is None
