"""A sealed segment's deleted rows, in memory and in deletion vectors, against a dense column of delete timestamps."""

import math

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.errors import CorruptedError
from elanus.model.channel import ORIGIN
from elanus.model.segment import RANGE_CHARACTERS_MAX, DeletionVector, FileRef, ValueRange
from elanus.segment.deleted_rows import DeleteTracker
from elanus.segment.deletes import RowDeletes, never_deleted
from elanus.segment.formats.deletion_vectors import count_retained, decode_deletion_vector, encode_deletion_vector
from elanus.segment.min_max_stats import positions_in_range

ROWS = 203


def deletes_of(rows: list[int], timestamp: int) -> RowDeletes:
    return RowDeletes(np.array(rows), np.full(len(rows), timestamp, np.uint64))


def vector_of(row_count: int) -> DeletionVector:
    return DeletionVector(ORIGIN, row_count, 0, FileRef("vector", 0, 0))


@pytest.mark.parametrize("seed", range(8))
def test_every_state_that_a_read_holds_stays_as_it_was(seed: int) -> None:
    rng, tracker, marks, held = np.random.default_rng(seed), DeleteTracker(ROWS), never_deleted(ROWS), []
    for step in range(1, 40):
        rows = rng.choice(ROWS, rng.integers(1, 9), replace=False)
        newest = 10 * step if rng.random() < 0.9 else 10
        timestamps = rng.integers(newest - 9, newest, len(rows)).astype(np.uint64)
        tracker.add(RowDeletes(rows, timestamps))
        marks[rows] = np.where(marks[rows] > 10 * step, timestamps, marks[rows])
        at, chosen = int(rng.integers(0, 10 * step + 9)), rng.choice(ROWS, 50)
        assert np.array_equal(tracker.state.live_at(at), marks > at)
        assert np.array_equal(tracker.state.live_at(at, chosen), marks[chosen] > at)
        live = marks > 10 * step
        assert tracker.state.live.count == live.sum()
        assert np.array_equal(tracker.state.live.bits, np.packbits(live, bitorder="little"))
        if rng.random() < 0.3:  # A kernel may hold no more than a view of the mask.
            held.append((tracker.state.live.keep[1:].view(np.uint8), live[1:]))
        assert all(np.array_equal(view, expected) for view, expected in held)


def test_deletes_alternate_between_two_buffers_while_no_read_holds_one() -> None:
    tracker, buffers = DeleteTracker(ROWS), []
    for row in range(20):
        tracker.add(deletes_of([row], row + 1))
        buffers.append(tracker.state.live.keep.base.base.obj)
    assert len({id(one) for one in buffers}) == 2


def test_a_vector_is_read_as_written_and_rejected_if_it_does_not_fit_its_segment() -> None:
    data = encode_deletion_vector([deletes_of([9, 2], 5), deletes_of([4], 1 << 63)])
    rows, timestamps = decode_deletion_vector(data, vector_of(3), 10)
    assert (rows.tolist(), timestamps.tolist()) == ([2, 4, 9], [5, 1 << 63, 5])
    for content, vector, row_count in ((data, vector_of(3), 9), (data, vector_of(2), 10), (b"no", vector_of(3), 10)):
        with pytest.raises(CorruptedError, match="vector"):
            decode_deletion_vector(content, vector, row_count)


def test_a_segment_has_few_vectors_and_rewrites_a_delete_few_times() -> None:
    vectors: list[DeletionVector] = []
    written, total = 0, 1000
    for _ in range(total):
        retained = count_retained(vectors, 1)
        vectors[retained:] = [vector_of(1 + sum(one.row_count for one in vectors[retained:]))]
        written += vectors[-1].row_count
        assert len(vectors) <= math.log2(total)
    assert sum(one.row_count for one in vectors) == total and written <= total * math.log2(total)


def test_a_key_range_rules_out_no_key_that_was_truncated_in_it() -> None:
    long = "b" * RANGE_CHARACTERS_MAX
    keys = pa.array(["a", long, long + "z", "c"], pa.large_string())
    assert positions_in_range(keys, ValueRange(long, long, False)) == slice(1, 3)
    assert positions_in_range(keys, None) == slice(0, 4)
    assert positions_in_range(np.array([1, 3, 3, 5, 7]), ValueRange(3, 5, False)) == slice(1, 4)
