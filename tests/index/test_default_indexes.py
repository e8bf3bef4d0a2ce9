"""Default indexes change no result, whatever types the documents mix, and cover a bounded set of fields and paths."""

import random
from typing import Any

import numpy as np
import pytest

from elanus.expr import evaluate, parse_filter
from elanus.expr.execution import json_shredding
from elanus.index.registry import build_scalar, load_scalar
from elanus.index.scalars.default_indexes import FIELDS_MAX, LABEL, PATHS_MAX, choose_paths, define_default_indexes
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import IndexFile
from elanus.model.types import DataType
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.sealed import BuiltScalar, SealedSegment
from tests.expr.mixed_documents import META, SCHEMA, build_batch, draw_case, draw_documents
from tests.expr.test_set_operations import seal


def seal_twice(documents: list[Any]) -> tuple[SealedSegment, SealedSegment]:
    """Return a segment of the documents without an index, and one with the default index."""
    plain, indexed = (seal(build_batch(documents), SCHEMA) for _ in range(2))
    (definition,) = define_default_indexes(SCHEMA, (), {})
    index = load_scalar("INVERTED", memoryview(b"".join(build_scalar(definition, META, plain.column(101)))))
    indexed.scalar_indexes = (BuiltScalar(IndexFile(1, 101, "INVERTED", "", plain.entry.scalars), ResidentFile(index)),)
    return plain, indexed


@pytest.mark.parametrize("seed", range(4))
def test_results_are_those_of_python(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_shredding, "BLOCK_BYTES", 30_000)
    rng = random.Random(seed)
    documents = [*draw_documents(rng, 200), {"rare": 1}]
    plain, indexed = seal_twice(documents)
    trace: list[str] = []
    for case in (draw_case(rng) for _ in range(100)):
        mask = evaluate(parse_filter(case.text, SCHEMA), indexed, trace=trace)
        assert mask.tolist() == case.expected(documents), case.text
    assert trace.count(LABEL) > 30 and "scan" in trace
    for name in ("meta", 'meta["a"]', 'meta["a"]["b"]', 'meta["a"][0]', 'meta["rare"]'):
        for text in ('exists {}["b"]', "not ({} > 0.5)", '{} < "é"', "{} not in []", "{} != [1]", "{} is null"):
            filter_ = parse_filter(text.format(name), SCHEMA)
            assert np.array_equal(evaluate(filter_, indexed), evaluate(filter_, plain)), filter_.text


@pytest.mark.parametrize("seed", range(3))
def test_a_list_of_floats_and_large_integers_matches_what_its_members_match(seed: int) -> None:
    rng = random.Random(seed)
    large = [sign * (base + step) for sign in (1, -1) for base in (2**53, 2**62) for step in (-1, 0, 1, 2)]
    numbers = [*large, *map(float, large), 2**63 - 1, 1, 1.0, 1.5]
    plain, indexed = seal_twice([{"a": number} for number in numbers] * 4)
    for _ in range(25):
        members = [1.5, rng.choice(large), *rng.sample(numbers, rng.randrange(4))]
        rng.shuffle(members)
        expected = np.any([evaluate(parse_filter(f"meta['a'] == {one!r}", SCHEMA), plain) for one in members], axis=0)
        for segment in (plain, indexed):
            for text in (f"meta['a'] in {members}", "meta['a'] in {members}", f"meta['a'] in {members} or id < 0"):
                filter_ = parse_filter(text, SCHEMA, {"members": members})
                assert np.array_equal(evaluate(filter_, segment), expected), text
            assert np.array_equal(evaluate(parse_filter(f"meta['a'] not in {members}", SCHEMA), segment), ~expected)


def test_only_frequent_paths_with_short_values_are_chosen() -> None:
    documents = [{"user": {"id": row}, "body": "é" * 99, f"key {row}": 1, "list": [0.5] * 200} for row in range(100)]
    assert choose_paths(build_batch(documents).columns[101]) == [("user", "id")]
    many = [{f"{key:02d}": 1 for key in range(row)} for row in range(100)]
    assert choose_paths(build_batch(many).columns[101]) == [(f"{key:02d}",) for key in range(PATHS_MAX)]


def test_fields_are_limited_and_not_indexed_twice() -> None:
    strings = [FieldSchema(200 + number, f"s{number}", DataType.VARCHAR) for number in range(40)]
    schema = CollectionSchema("c", (SCHEMA.primary, *strings, META))
    by_path = IndexDefinition(1, "a", 101, "meta", {"json_cast_type": "JSON", "json_path": 'meta["a"]'})
    definitions = define_default_indexes(schema, (by_path, IndexDefinition(2, "b", 200, "s0", {})), {})
    assert [definition.field_id for definition in definitions] == [101, *range(201, 200 + FIELDS_MAX)]
    assert not define_default_indexes(SCHEMA, (IndexDefinition(1, "a", 101, "meta", {"json_cast_type": "json"}),), {})
