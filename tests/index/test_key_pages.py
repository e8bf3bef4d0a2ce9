"""A scalar index in a partly cached file gives the right rows, and reads only the pages and lists of its keys."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.expr import evaluate, parse_filter
from elanus.index.registry import build_scalar, find_index_type, resolve
from elanus.index.scalar_types import PagedType, open_key_pages
from elanus.index.scalars import json_index, key_pages
from elanus.index.scalars.contract import ScalarIndex
from elanus.index.scalars.default_indexes import build_default_index
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from tests.expr import test_indexed
from tests.expr.mixed_documents import META, SCHEMA
from tests.expr.reference import LEAVES, ROWS, Case, Row
from tests.expr.reference import SCHEMA as LEAF_SCHEMA
from tests.index.absent_bytes import AbsentBytes

build_whole = test_indexed.built


def build_absent(definition: IndexDefinition, source: Any) -> ScalarIndex:
    field = LEAF_SCHEMA.field_by_id(definition.field_id)
    assert field is not None
    if not isinstance(find_index_type(resolve(definition.params, field).index_type), PagedType):
        return build_whole(definition, source)
    file = AbsentBytes(build_scalar(definition, field, source.column(definition.field_id)))
    return open_key_pages(file.data, file)


@pytest.mark.extended
@settings(max_examples=60, deadline=None)
@given(st.lists(LEAVES, min_size=6, max_size=6), ROWS, st.integers(1, 3), st.integers(0, 1 << 20))
def test_every_kind_of_predicate_with_tiny_pages(cases: list[Case], rows: list[Row], page_keys: int, seed: int) -> None:
    definitions = [
        test_indexed.DEFINITIONS[at] for at in np.random.default_rng(seed).permutation(len(test_indexed.DEFINITIONS))
    ]
    source = test_indexed.IndexedRows(rows, definitions)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(test_indexed, "built", build_absent)
        patch.setattr(key_pages, "PAGE_KEYS", page_keys)
        patch.setattr(key_pages, "WHOLE_PAGES_MAX", 0)
        for case in cases:
            mask = evaluate(parse_filter(case.text, LEAF_SCHEMA), source)
            assert mask.tolist() == [case.truth(row) is True for row in rows], case.text


@pytest.mark.parametrize("has_fences", [True, False], ids=["current", "earlier release"])
def test_a_lookup_reads_fences_pages_and_lists(has_fences: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_fences:
        monkeypatch.setattr(json_index, "build_fences", lambda name, keys: {})
    documents = [{"a": f"{row:036}", "b": f"{row // 2:036}", "n": row, "tags": [row, -row]} for row in range(10_000)]
    parts = build_default_index(
        META, Column(pa.array([json.dumps(document).encode() for document in documents], pa.large_binary()))
    )
    cases = {
        f'meta["b"] == "{240:036}"': [480, 481],
        f'meta["a"] in ["{512:036}", "{9999:036}", "x"]': [512, 9999],
        f'meta["a"] like "{102:035}%"': list(range(1020, 1030)),
        '510 < meta["n"] <= 513': [511, 512, 513],
        'meta["n"] > 9998.5': [9999],
        'json_contains_any(meta["tags"], [-7000, 5, 9000])': [5, 7000, 9000],
    }
    for text, expected in cases.items():
        file = AbsentBytes(parts)
        index = open_key_pages(file.data, file)
        leaf: Any = parse_filter(text, SCHEMA).root
        for _ in range(2):
            lookup = index.lookup(leaf)
            assert lookup is not None and np.flatnonzero(lookup.mask()).tolist() == expected
        assert file.trip_count <= 3
        assert file.fetched_bytes < len(file.data) / (25 if has_fences else 1.5)
