"""MinHash search, by scan and by MINHASH_LSH, checked against a row-by-row reference."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.index import registry
from elanus.index.columns.binary import BinaryVectors
from elanus.index.columns.custom_metric import column_for_metric
from elanus.index.columns.minhash import search_params
from elanus.index.contract import RowMask
from elanus.index.errors import IndexParameterError
from elanus.index.planner import VectorSearch, search_planned
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

LSH = {"index_type": "MINHASH_LSH", "metric_type": "MHJACCARD"}
PLACES = 6


def signature_field(bits: int, *, is_made: bool = False) -> FieldSchema:
    return FieldSchema(
        100, "v", DataType.BINARY_VECTOR, type_params={"dim": str(bits * PLACES)}, is_function_output=is_made
    )


def reference(
    rows: np.ndarray, query: np.ndarray, bands: int, radius: float | None, keep: np.ndarray
) -> list[tuple[int, float]]:
    """Return every hit, best first."""
    found = []
    for row, numbers in enumerate(rows.tolist()):
        equal = [one == other for one, other in zip(numbers, query.tolist(), strict=True)]
        width = PLACES // bands if bands else 0
        shares = not bands or any(all(equal[at : at + width]) for at in range(0, PLACES, width))
        score = float(np.float32(sum(equal) / PLACES))
        if keep[row] and shares and (radius is None or score > np.float32(radius)):
            found.append((row, score))
    return sorted(found, key=lambda one: (-one[1], one[0]))


@settings(max_examples=60, deadline=None)
@given(
    st.sampled_from([8, 16, 32, 64]), st.sampled_from([1, 2, 3, 6]), st.booleans(), st.integers(1, 12),
    st.sampled_from([None, -1.0, 0.0, 0.4]), st.integers(0, 2**32),
)  # fmt: skip
def test_signature_search_matches_reference(
    bits: int, bands: int, ranks_all: bool, k: int, radius: float | None, seed: int
) -> None:
    random, field = np.random.default_rng(seed), signature_field(bits)
    table = random.integers(0, 3, (int(random.integers(1, 30)), PLACES)).astype(f"u{bits // 8}")
    query, keep = table[-1:].copy(), random.random(len(table)) < 0.8
    query[0, : int(random.integers(0, PLACES))] += 1
    provided = registry.validate_definition(LSH | {"mh_element_bit_width": str(bits), "mh_lsh_band": str(bands)}, field)
    params = search_params(provided, field, {"mh_search_with_jaccard": ranks_all})
    ranged = params if radius is None else params | {"radius": radius}
    requested = reference(table, query[0], 0 if ranks_all else bands, radius, keep)[:k]
    stored = table.view(np.uint8)
    index = registry.load(memoryview(b"".join(registry.build(registry.resolve(provided, field), stored, 1))))
    request = VectorSearch(query.view(np.uint8), k, Metric.MHJACCARD, ranged)
    column = column_for_metric(BinaryVectors(stored), Metric.MHJACCARD, params)
    for way in (index, None):
        scores, rows = search_planned(way, column, request, RowMask.of(keep))
        found = [(row, score) for row, score in zip(rows[0].tolist(), scores[0].tolist(), strict=True) if row >= 0]
        assert found == requested


def test_signature_index_definitions() -> None:
    """A function's output uses that function's element width; AUTOINDEX and BIN_FLAT rank all rows."""
    made, sent = signature_field(32, is_made=True), signature_field(32)
    stored = registry.validate_definition({}, made)
    assert stored == {"index_type": "AUTOINDEX", "metric_type": "MHJACCARD"}
    assert registry.resolve(stored, made).index_type == "MINHASH_LSH"
    assert search_params(stored, made, {}) == {"mh_element_bit_width": 32, "mh_lsh_band": 0}
    flat = registry.validate_definition({"index_type": "BIN_FLAT", "metric_type": "MHJACCARD"}, sent)
    assert search_params(flat, sent, {}) == {"mh_element_bit_width": 8, "mh_lsh_band": 0}
    assert search_params(LSH, sent, {}) == {"mh_element_bit_width": 8, "mh_lsh_band": 1}
    for params, field, message in (
        (LSH | {"mh_element_bit_width": "16"}, made, "must be 32 for the output of a MinHash function, got 16"),
        (LSH | {"mh_element_bit_width": "12"}, sent, "(12) should be one of 8, 16, 32, 64"),
        (LSH | {"mh_element_bit_width": "64"}, signature_field(8), "dimension 48 is not a multiple"),
        (LSH | {"mh_lsh_band": "5"}, made, "mh_lsh_band 5 does not divide the 6 numbers"),
        (LSH | {"metric_type": "HAMMING"}, sent, "metric type HAMMING not found or not supported"),
    ):
        with pytest.raises(IndexParameterError) as caught:
            registry.validate_definition(params, field)
        assert message in caught.value.message
