"""Context managers within which a server in this process writes what earlier releases wrote, for its readers' tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

from elanus.nodes.coordinator.api import collections
from elanus.nodes.coordinator.jobs import task_slots
from elanus.nodes.coordinator.jobs.compaction import merges
from elanus.nodes.streaming import channel, flush


@contextmanager
def segments_of_format_1() -> Iterator[None]:
    """Flush and merge without row-addressed columns and shared postings."""
    with patch.object(flush, "ROW_ADDRESSED_FORMAT", 1), patch.object(merges, "ROW_ADDRESSED_FORMAT", 1):
        yield


def graphs_with_vectors() -> AbstractContextManager[object]:
    """Build graphs whose files hold a copy of the vectors."""
    return _override_fields(task_slots, "BuildTask", allows_column_graph=False)


def graphs_for_vector_arrays() -> AbstractContextManager[object]:
    """Build a graph instead of 1-bit codes as the default index of a vector array."""
    return _override_fields(task_slots, "BuildTask", allows_sign_codes=False)


def long_automatic_keys() -> AbstractContextManager[object]:
    """Create collections that draw their automatic keys from the ids."""
    return _override_fields(collections, "Collection", has_short_keys=False)


def arrow_wal_records() -> AbstractContextManager[object]:
    """Log even a write of a few rows as Arrow."""
    return patch.object(channel, "encode_compact", lambda _: None)


def _override_fields(module: object, struct_name: str, **fields: Any) -> AbstractContextManager[object]:
    struct: Callable[..., object] = getattr(module, struct_name)
    return patch.object(module, struct_name, lambda **given: struct(**given | fields))
