"""Errors for Python, SQL or MongoDB syntax in filters suggest a replacement, and that replacement is valid."""

from __future__ import annotations

import pytest

from elanus.expr.binding.bound_tree import Compare
from elanus.expr.errors import FilterError
from elanus.expr.filters import parse_filter
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

FIELDS = (
    FieldSchema(100, "id", DataType.INT64, is_primary=True),
    FieldSchema(101, "n", DataType.INT64, nullable=True),
    FieldSchema(102, "name", DataType.VARCHAR),
    FieldSchema(103, "at", DataType.TIMESTAMPTZ),
    FieldSchema(104, "tags", DataType.ARRAY, element_type=DataType.VARCHAR),
    FieldSchema(105, "doc", DataType.JSON),
    FieldSchema(106, "ok", DataType.BOOL),
)
DYNAMIC = FieldSchema(107, "$meta", DataType.JSON, is_dynamic=True)
SCHEMAS = (CollectionSchema("c", FIELDS), CollectionSchema("c", (*FIELDS, DYNAMIC)))

WAYS_OUT = (
    (
        "field is null",
        "n is null",
        ("n == None", "n != null", "n = NULL", "n is None", "n is not None", "doc['k'] == null"),
    ),
    (
        "field in ['a'",
        "name in ['a']",
        ("name in ('a')", "name in ('a', 'b')", "n in (1, 2)", "n in {1, 2}", "n not in 1"),
    ),
    (
        "ISO '2024-01-31T12:00:00Z'",
        "at > ISO '2024-01-31T12:00:00Z'",
        (
            "at > '2024-01-01'",
            "'2024-01-01T00:00:00Z' < at",
            "at > 1700000000",
            "at in ['2024-01-01']",
            "at > timestamp '2024-01-01'",
            "'2024-01-01' < at < '2025-01-01'",
        ),
    ),
    ("field == 1", "n == 1", ("n = 1", "n === 1", "name = 'x' and n > 1", "n == 1 or 2")),
    ("field != 1", "n != 1", ("n <> 1",)),
    ("not (field == 1)", "not (n == 1)", ("not n == 1", "NOT n > 1", "not n in [1]")),
    ("1 <= field <= 5", "1 <= n <= 5", ("n between 1 and 5", "n BETWEEN 1 AND 5")),
    ("field == true", "ok == true", ("ok", "not ok", "n == 1 and ok", "ok is true")),
    ("field['key']", "doc['key'] == 1", ("doc.key == 1", "doc->'key' == 1")),
    ("field =~ '(?i)a'", "name =~ '(?i)a'", ("name ilike 'a'", "lower(name) == 'a'", "name.lower() == 'a'")),
    ("array_contains(field, 'a')", "array_contains(tags, 'a')", ("'a' in tags", "tags == 'a'", "tags in ['a']")),
    ("field like '%a%'", "name like '%a%'", ("'a' in name", "name contains 'a'")),
    ("field like 'a%'", "name like 'a%'", ("name.startswith('a')",)),
    ("array_length(field)", "array_length(tags) > 1", ("len(tags) > 1",)),
    ("plain quotes: 'a'", "name == 'a'", ("name == “a”",)),
    ("a string as: \\'", "name == 'it\\'s'", ("name == 'it''s'",)),
)
"""A message fragment, a filter that follows its advice, and filters that are rejected with it."""


@pytest.mark.parametrize(
    ("words", "accepted", "refused"), [(words, way, text) for words, way, texts in WAYS_OUT for text in texts]
)
def test_error_suggests_valid_syntax(words: str, accepted: str, refused: str) -> None:
    for schema in SCHEMAS:
        parse_filter(accepted, schema)
        with pytest.raises(FilterError) as caught:
            parse_filter(refused, schema)
        assert words in caught.value.message.replace("<field>", "field")


@pytest.mark.parametrize(
    ("text", "way_out"),
    [
        ("n == '1'", "write numbers without quotes"),
        ("name == 1", "write strings in quotes"),
        ("ok == 'true'", "true and false without quotes"),
        ("ok < true", "compare them with == or !="),
        ("name == x", "quote a string literal"),
        ("n == 1 And ok == true", "in lower case"),
        ("`n` == 1", "names without quotes"),
        ("{'n': {'$gt': 1}}", "a filter is a string"),
        ("SELECT * FROM c WHERE n = 1", "the condition alone"),
        ("n == 1 order by n", "parameters of the call"),
        ("name == 'x", "a string is not closed"),
        (r"name == '\ud83d'", "an escape is an unpaired surrogate"),
        # These look like a different mistake, but are not.
        ("n is null and name == 1", "write strings in quotes"),
        ("name == ' = None' and n == 'x'", "write numbers without quotes"),
    ],
)
def test_error_names_the_cause(text: str, way_out: str) -> None:
    with pytest.raises(FilterError) as caught:
        parse_filter(text, SCHEMAS[0])
    assert way_out in caught.value.message.rpartition("; ")[2]


def test_surrogate_pair_is_one_character() -> None:
    """JSON escapes characters beyond 16 bits this way."""
    root = parse_filter(r'name == "\ud83d\ude00!"', SCHEMAS[0]).root
    assert isinstance(root, Compare)
    assert root.value == "😀!"
