"""A read of many rows prefetches only those that the page cache lacks, and all wherever it does not say which."""

from __future__ import annotations

import mmap
import os
import sys
from pathlib import Path

import numpy as np
import pytest

from elanus.base.platform import SYSTEM
from elanus.base.runtime.system import local_files
from elanus.index.vectors import Vectors
from elanus.objects.block_checksums import BLOCK_BYTES, BlockVerifier
from tests.support.platforms import needs_linux

ROWS, ROW_BYTES = 3000, 1000
NOBODY = 65534
on_linux = needs_linux("only Linux is asked about its page cache")


@pytest.fixture
def prefetched(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The addresses of all prefetches."""
    addresses: list[int] = []
    monkeypatch.setattr(SYSTEM, "prefetch_mapped", lambda address, _: addresses.append(address))
    return addresses


def map_rows(path: Path) -> np.ndarray:
    return np.frombuffer(local_files().map(str(path)), np.float32).reshape(ROWS, -1)


@pytest.mark.parametrize("count", [17, 40, 1000])
@pytest.mark.parametrize("missing_share", [0, 0.1, 1])
@pytest.mark.parametrize("reader", ["vectors", "verified blocks", "unverified blocks"])
def test_exactly_the_rows_with_a_missing_page_are_prefetched(
    count: int, missing_share: float, reader: str, prefetched: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, values = np.random.default_rng(count), np.zeros((ROWS, ROW_BYTES // 4), np.float32)
    address, first_page = values.ctypes.data, values.ctypes.data // mmap.PAGESIZE
    is_cached = rng.random(values.nbytes // mmap.PAGESIZE + 2) >= missing_share

    def cached_pages(start: int, length: int) -> bytes:
        pages = slice(start // mmap.PAGESIZE - first_page, (start + length - 1) // mmap.PAGESIZE + 1 - first_page)
        return is_cached[pages].tobytes()

    monkeypatch.setattr(SYSTEM, "reports_cached_pages", lambda _: True)
    monkeypatch.setattr(SYSTEM, "cached_pages", cached_pages)
    rows = rng.choice(ROWS, count, replace=False)
    starts, stops = rows * ROW_BYTES, (rows + 1) * ROW_BYTES
    verifier = BlockVerifier("", memoryview(values).cast("B"), np.zeros(values.nbytes // BLOCK_BYTES + 2, np.uint32))
    if reader == "vectors":
        Vectors(values).prefetch(rows)
    elif reader == "verified blocks":
        verifier._is_pending[:] = False
        verifier.prefetch_ranges(starts, stops)
    else:
        verifier.prefetch_ranges(starts, stops)
        starts, stops = starts - starts % BLOCK_BYTES, np.minimum(stops + -stops % BLOCK_BYTES, values.nbytes)
    ranges = zip((address + starts).tolist(), (stops - starts).tolist(), strict=True)
    assert prefetched == [start for start, length in ranges if 0 in cached_pages(start, length)]


@on_linux
def test_a_cached_file_needs_no_prefetch_and_a_hole_does(tmp_path: Path, prefetched: list[int]) -> None:
    (tmp_path / "cached").write_bytes(bytes(ROWS * ROW_BYTES))
    with (tmp_path / "absent").open("wb") as file:
        file.truncate(ROWS * ROW_BYTES)
    cached, absent, rows = map_rows(tmp_path / "cached"), map_rows(tmp_path / "absent"), np.arange(0, ROWS, 10)
    if not SYSTEM.reports_cached_pages(cached.ctypes.data):
        pytest.skip("this sandbox does not report its page cache")
    Vectors(cached).prefetch(rows)
    assert not prefetched
    Vectors(absent).prefetch(rows)
    assert len(prefetched) == len(rows)


@on_linux
def test_another_users_file_is_always_prefetched(tmp_path: Path, prefetched: list[int]) -> None:
    """Linux calls every page of it cached."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("only root can become another user")
    with (tmp_path / "absent").open("w+b") as file:
        file.truncate(ROWS * ROW_BYTES)
        os.fchmod(file.fileno(), 0o644)
        os.seteuid(NOBODY)
        try:
            vectors = Vectors(np.frombuffer(SYSTEM.map(file.fileno(), ROWS * ROW_BYTES), np.float32).reshape(ROWS, -1))
            vectors.prefetch(np.arange(100))
        finally:
            os.seteuid(0)
    assert len(prefetched) == 100
