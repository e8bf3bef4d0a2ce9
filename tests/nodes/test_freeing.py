"""A finished task's arrays are freed in steps, and those that are still in use stay as they are."""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.runtime.system import local_files
from elanus.model.columns import Column
from elanus.nodes.data import freeing
from elanus.nodes.data.freeing import free_gradually
from tests.support.platforms import needs_linux


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freeing, "STEP_BYTES", 1 << 16)


def test_values_in_use_stay_intact() -> None:
    whole, viewed, exported = (np.arange(100_000).reshape(-1, 4).copy() for _ in range(3))
    texts = pa.array([f"text {number}" for number in range(50_000)])
    view, buffer, expected = viewed[1:], exported.data, whole.copy()
    garbage = [Column(whole), whole[5:], viewed, exported, Column(texts), b"other"]
    del viewed, exported
    free_gradually(garbage)
    assert not garbage and texts[-1].as_py() == "text 49999"
    assert np.array_equal(whole, expected) and np.array_equal(view, expected[1:]) and buffer == expected.data


def test_an_unshared_array_is_shrunk_before_it_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, shrink = list[tuple[int, int]](), freeing._shrink

    def observe(array: np.ndarray) -> None:
        before_bytes = array.nbytes
        shrink(array)
        sizes.append((before_bytes, array.nbytes))

    monkeypatch.setattr(freeing, "_shrink", observe)
    free_gradually([Column(np.ones((1 << 10, 1 << 8), np.float32)[1:])])
    assert sizes == [(1 << 20, freeing.STEP_BYTES)]


def test_arrow_memory_is_returned() -> None:
    before_bytes = pa.total_allocated_bytes()
    free_gradually([Column(pa.array(["x" * 100] * 10_000))])
    assert pa.total_allocated_bytes() <= before_bytes


@needs_linux("it reads /proc")
def test_a_large_file_is_unmapped_by_another_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, threads = tmp_path / "mapped", list[threading.Thread]()
    path.write_bytes(b"x" * 5000)
    monkeypatch.setattr("elanus.base.platform.posix.LARGE_MAPPING_BYTES", 5000)
    data = local_files().map(str(path))
    monkeypatch.setattr("_thread.start_new_thread", lambda call, _: threads.append(threading.Thread(target=call)))
    del data
    monkeypatch.undo()
    assert str(path) in Path("/proc/self/maps").read_text()
    threads[0].start()
    threads[0].join()
    assert len(threads) == 1 and str(path) not in Path("/proc/self/maps").read_text()
