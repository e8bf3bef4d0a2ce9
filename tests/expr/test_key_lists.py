"""A list of primary keys means the same with and without the parser."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.expr import FilterError, named_values, parse_filter
from elanus.expr.key_lists import parse_key_list
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

NUMBERS = st.sampled_from(["0", "7", "-7", "010", "-0", "1.5", "1_0", str((1 << 63) - 1), str(1 << 63), str(-1 << 63)])
STRINGS = st.sampled_from(["''", "'a'", '"a"', '"é"', "'\U0001f600'", "'\uffff'", "'a,\"b'", r"'a\n'", "'a]'", "r'a'"])
FORMS = st.sampled_from(["{name} in [{keys}]", "{name} in [ {keys} ]", "{name} == {keys}", "{name} not in [{keys}]"])


def schema_of(kind: DataType, name: str = "id") -> CollectionSchema:
    return CollectionSchema(name="c", fields=(FieldSchema(100, name, kind, is_primary=True),))


def keys_of(text: str, schema: CollectionSchema) -> Any:
    try:
        keys = named_values(parse_filter(text, schema), 100, exact=True)
    except FilterError:
        return FilterError
    return None if keys is None else keys.tolist()


@settings(max_examples=150, deadline=None)
@given(st.sampled_from([DataType.INT64, DataType.VARCHAR]), FORMS, st.sampled_from([",", ", "]), st.data())
def test_key_list_matches_parser(kind: DataType, form: str, comma: str, data: st.DataObject) -> None:
    literals = data.draw(st.lists(NUMBERS if kind is DataType.INT64 else STRINGS, max_size=3))
    schema, text = schema_of(kind), form.format(name="id", keys=comma.join(literals))
    parsed, keys = keys_of(f"({text})", schema), parse_key_list(text, schema.primary)
    assert keys_of(text, schema) == parsed
    assert keys is None or keys.tolist() == parsed


def test_lists_of_clients_are_recognized() -> None:
    for kind, text, expected in (
        (DataType.INT64, "id in [471399609167249408,3,3]", [3, 471399609167249408]),
        (DataType.VARCHAR, "id in ['b', \"a\"]", ["a", "b"]),
    ):
        keys = parse_key_list(text, schema_of(kind).primary)
        assert keys is not None and keys.tolist() == expected


def test_keyword_is_no_key() -> None:
    with pytest.raises(FilterError):
        parse_filter("like in [1]", schema_of(DataType.INT64, "like"))


@pytest.mark.parametrize("kind", [DataType.INT64, DataType.VARCHAR])
@pytest.mark.parametrize("text", ["id in {x}", "id == {x}", "id in {y}"])
def test_templates_match_parser(kind: DataType, text: str) -> None:
    schema, recognized = schema_of(kind), 0
    for value in 3, True, 2.0, "a", [3, 1, 3], [1, 2.5], [True], ["b", "a"], ["\ud800"], [], [1 << 63], [[1]]:
        if (keys := parse_key_list(text, schema.primary, {"x": value})) is not None:
            parsed = named_values(parse_filter(text, schema, {"x": value}), 100, exact=True)
            assert parsed is not None and keys.tolist() == parsed.tolist()
            recognized += 1
    assert recognized == ("x" in text)
