"""A kernel that compiles in the background does not keep its arguments, which may be views of a mapped file."""

from __future__ import annotations

import threading
import weakref
from pathlib import Path

import numpy as np
import pytest

from elanus.base import jit


def total(values: np.ndarray) -> float:
    return float(values.sum())


@pytest.mark.slow
def test_arguments_are_released_before_compiling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba", reason="numba is not installed: nothing is compiled")
    compiling, may_end = threading.Event(), threading.Event()
    monkeypatch.setattr(jit, "_marker_path", lambda *_: tmp_path / "missing")
    monkeypatch.setattr(jit, "run_compiler", lambda *_: compiling.set() or may_end.wait())
    values = np.ones(3)
    alive = weakref.ref(values)
    try:
        assert jit.Kernel(total, total).soon(values) == 3
        del values
        assert compiling.wait(300) and alive() is None
    finally:
        may_end.set()
