"""When a server returns free heap pages to the OS."""

from __future__ import annotations

import pytest

from elanus.base.limits import GIB, MIB
from elanus.base.process.memory_budget import QUEUE_TIMEOUT_S
from elanus.base.process.memory_usage import TRIM_INTERVAL_S_MAX, HeapGrowth


@pytest.mark.parametrize(("is_under_pressure", "within_s"), [(True, QUEUE_TIMEOUT_S / 2), (False, TRIM_INTERVAL_S_MAX)])
def test_memory_in_use_at_one_trim_is_returned_by_a_later_one(is_under_pressure: bool, within_s: float) -> None:
    """A long request frees its memory after the trim that its growth caused. Resident memory stays the same."""
    heap = HeapGrowth()
    assert heap.is_trim_due(GIB, 0)
    assert not heap.is_trim_due(GIB, 1, is_under_pressure=is_under_pressure)
    assert heap.is_trim_due(GIB, within_s, is_under_pressure=is_under_pressure)


def test_only_growth_brings_a_trim_forward() -> None:
    heap = HeapGrowth()
    assert heap.is_trim_due(GIB, 0)
    assert not heap.is_trim_due(100 * MIB, 10)
    assert not heap.is_trim_due(110 * MIB, 20)
    assert heap.is_trim_due(120 * MIB, 30)
