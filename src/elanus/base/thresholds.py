"""The sizes at which data is stored and read in another way.

No threshold changes an exact result, and processes with different ones can share a store. So the simulator and the
model test draw them for each seed (`testing.thresholds`), and run on a few rows what a server runs only on many.
"""

from __future__ import annotations

import os
from typing import Final

import msgspec

from elanus.base.limits import KIB, MIB

VARIABLE: Final = "_ELANUS_THRESHOLDS"
"""Holds other values as JSON, for the tests of whole servers. It is no setting."""


class Thresholds(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Each role gets them with its `Runtime`."""

    whole_file_bytes_max: int = MIB
    """A file up to this size is verified and fetched as a whole, and a larger one by block."""
    eager_file_bytes_max: int = 64 * KIB
    """A scalar file up to this size is decoded when it is opened: one column costs as much as all of them."""
    eager_column_bytes_max: int = MIB
    """A mapped column up to this size is verified when it is opened, which spares every read the test."""
    whole_column_bytes_max: int = 4 * MIB
    """A column up to this size is decoded as a whole, and a file with no larger one has a single block."""
    block_rows_max: int = 16384
    key_index_bytes_min: int = 256 * KIB
    """Smaller key columns get no stored index: they are decoded and resident."""
    fence_rows: int = 512
    row_addressed_bytes_min: int = 256 * KIB
    """A smaller column of wide strings or JSON costs little to decode and to cache."""
    fetched_column_bytes_max: int = 64 * KIB
    """A column that compresses to this size costs a read of one row little more than a block of its copy would."""
    bundle_members_min: int = 8
    segment_visit_us: float = 100.0
    """The fixed cost of reading one segment, which a bundle saves."""
    resident_vector_bytes_max: int = 1 << 60
    """Limits the page cache that a query node counts on for its vectors and their indexes."""
    derived_bytes_max: int = 1 << 60
    """Limits the cache of derived data below its share of the memory."""
    listed_rows_max: int = 512
    """Up to this many selected rows are a list in a segment of any size."""
    run_rows_min: int = 1024
    """The shorter sorted runs of an access path are merged whenever it is extended."""
    sorted_rows_max: int = 1 << 18
    """A larger segment gets access paths only from its indexes."""
    probed_rows_min: int = 1 << 14
    """A query with a limit tries the first rows of a segment of this size before it filters them all."""
    candidates_max: int = 1 << 18
    """A read holds this many candidates of its segments before it merges them."""
    merged_batches: int = 256
    """The owner of a WAL in an object store merges runs of this many batches, which each term's head records."""
    linked_rows_min: int = 8192
    """A growing segment gets an interim graph from this size on, if its shard is large (`streaming.linking`)."""
    interim_walk_cost_factor: float = 1.0
    """The factor on the estimated cost of walking an interim graph. With 0, even a tiny one is walked."""
    gathered_bytes_max: int = 16 * MIB
    """A new segment's dense vectors up to this size are gathered at once, and more while their file is written."""
    join_time_scale: float = 1.0
    """The factor on the times for which joins wait: after a start, after a failure, and between two checks."""


DEFAULT_THRESHOLDS: Final = Thresholds()


def load_thresholds() -> Thresholds:
    """Return this process's thresholds."""
    text = os.environ.get(VARIABLE)
    return msgspec.json.decode(text, type=Thresholds) if text else DEFAULT_THRESHOLDS
