"""Processes that share a port read each other's metrics, ignoring stale or half-written pages."""

from __future__ import annotations

import mmap

from elanus.app.prefork.shared_metrics import PAGE_BYTES_MAX, STALE_S_MAX, MetricsSlot, create_slots


def test_written_metrics_are_read_by_other_processes() -> None:
    first, second, third = create_slots(3).values()
    assert first.others(0.0) == {"2": b"", "3": b""}
    second.write(b"a 1\nb 2\n", 5.0)
    third.write(b"a 3\n", 6.0)
    assert first.others(6.0) == {"2": b"a 1\nb 2", "3": b"a 3"}
    second.write(b"a 2\n", 7.0)
    assert third.others(7.0) == {"1": b"", "2": b"a 2"}
    assert first.others(6.5 + STALE_S_MAX) == {"2": b"a 2", "3": b""}, "one has not written for a while"


def test_partially_written_page_is_ignored() -> None:
    pages = {number: mmap.mmap(-1, PAGE_BYTES_MAX) for number in (1, 2)}
    reader, writer = MetricsSlot(1, pages), MetricsSlot(2, pages)
    writer.write(b"a 1\n", 1.0)
    pages[2][17:18] = b"b"
    assert reader.others(1.0) == {"2": b""}
    writer.write(b"line 1\n" * (PAGE_BYTES_MAX // 7 + 1), 1.0)
    assert set(reader.others(1.0)["2"].splitlines()) == {b"line 1"}
