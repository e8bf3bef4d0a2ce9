"""A list of values is one pass over a column, and growing rows are parsed once. The results are those of Python."""

import random
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest

from elanus.expr import evaluate, parse_filter
from elanus.expr.execution import json_shredding
from elanus.expr.operators.like import LikePattern, LikeShape
from elanus.model.channel import ORIGIN
from elanus.model.columns import STRING, Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.search.masks import MaskContext, filter_mask
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.formats.files import SegmentData
from elanus.segment.growing import GrowingSegment
from elanus.segment.sealed import SealedSegment
from tests.expr.mixed_documents import SCHEMA, build_batch, draw_case, draw_documents
from tests.segment.segment_worlds import sealed_of, select


def seal(batch: Batch, schema: CollectionSchema) -> SealedSegment:
    return sealed_of(SegmentData(batch, np.ones(batch.row_count, np.uint64), None), schema, 1, 1)


@pytest.mark.parametrize("seed", range(3))
def test_lists_of_mixed_types(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_shredding, "BLOCK_BYTES", 9000)
    rng = random.Random(seed)
    documents = draw_documents(rng, 100)
    segment = seal(build_batch(documents), SCHEMA)
    for case in (draw_case(rng) for _ in range(100)):
        assert evaluate(parse_filter(case.text, SCHEMA), segment).tolist() == case.expected(documents), case.text


@pytest.mark.parametrize("term", ['meta["a"] == "{}"', 'json_contains(meta["a"], {})', "id in [{}, -1]"])
def test_a_chain_of_or_is_one_scan(term: str) -> None:
    trace: list[str] = []
    filter_ = parse_filter(" or ".join(map(term.format, range(30))), SCHEMA)
    evaluate(filter_, seal(build_batch([{}] * 50), SCHEMA), trace=trace)
    assert trace == ["scan"]


@pytest.mark.parametrize("seed", range(3))
def test_filters_follow_a_growing_segment(seed: int) -> None:
    rng, segment = random.Random(seed), GrowingSegment(1, SCHEMA)
    masking = MaskContext(DerivedCache(), rng)
    documents, cases, readers = draw_documents(rng, 150), [draw_case(rng) for _ in range(20)], []
    while (start := segment.row_count) < len(documents):
        batch = build_batch(documents[start : start + rng.choice([1, 3, 40])])
        segment.append(batch, np.zeros(batch.row_count, np.int64), 1, ORIGIN)
        readers.append(segment.reader())
        for case in rng.sample(cases, 6):
            filter_, expected = parse_filter(case.text, SCHEMA), case.expected(documents[: segment.row_count])
            mask = select(readers[-1], filter_, masking=masking)
            assert (np.ones(segment.row_count, bool) if mask is None else mask.keep).tolist() == expected, case.text
            earlier = rng.choice(readers)
            assert evaluate(filter_, earlier).tolist() == expected[: earlier.row_count], case.text


@pytest.mark.parametrize("text", ['meta["a"] == {}', 'json_contains(meta["a"], {})'])
def test_new_literals_parse_only_new_rows(text: str) -> None:
    segment = GrowingSegment(1, SCHEMA)
    with patch.object(json_shredding, "decoded_values", wraps=json_shredding.decoded_values) as decode:
        for number in range(20):
            segment.append(build_batch([{"a": number}] * 10), np.zeros(10, np.int64), 1, ORIGIN)
            evaluate(parse_filter(text.format(number), SCHEMA), segment.reader())
    assert sum(len(call.args[0]) for call in decode.call_args_list) == segment.row_count


@pytest.mark.parametrize("key_type", [DataType.INT64, DataType.VARCHAR])
def test_listed_keys_use_the_key_index(key_type: DataType) -> None:
    rng, is_string = random.Random(1), key_type is DataType.VARCHAR
    universe = np.arange(30_000).astype(str if is_string else int).tolist()
    keys = sorted(rng.choices(universe, k=20_000))
    schema = CollectionSchema("c", (FieldSchema(100, "id", key_type, is_primary=True),))
    segment = seal(Batch(len(keys), {100: Column(pa.array(keys, STRING) if is_string else np.array(keys))}), schema)
    for count in (0, 1, 3, 200):
        listed = set(rng.sample(universe, count))
        expected = np.array([key in listed for key in keys])
        for operator, mask in (("in", expected), ("not in", ~expected)):
            filter_, trace = parse_filter(f"id {operator} {sorted(listed)}", schema), list[str]()
            assert np.array_equal(evaluate(filter_, segment, trace=trace), mask) and trace == ["PRIMARY_KEY"]
            assert np.array_equal(filter_mask(segment, filter_).keep, mask)


def test_substrings_of_long_texts() -> None:
    rng, alphabet = random.Random(1), "aA.\\\n\0é語("
    texts = ["".join(rng.choices(alphabet, k=rng.randrange(600))) for _ in range(300)]
    for needle in ["".join(rng.choices(alphabet, k=length % 5)) for length in range(40)] + [max(texts, key=len)]:
        mask = LikePattern(LikeShape.INFIX, needle).matches(pa.array(texts, STRING)[5:])
        assert mask.tolist() == [needle in text for text in texts[5:]]
