"""A kernel that compiles in the background does not keep its arguments, which may be views of a mapped file."""

from __future__ import annotations

import os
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


@pytest.mark.parametrize("error", [PermissionError("no executable memory"), ImportError("NumPy is too new")])
def test_fallback_is_used_and_reported_if_numba_cannot_run(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_import() -> None:
        raise error

    reports: list[tuple[str, str]] = []
    monkeypatch.setattr(jit, "is_compiled", lambda: True)
    monkeypatch.setattr(jit, "_library", fail_to_import)
    monkeypatch.setattr(jit.CompileListener, "fail", staticmethod(lambda name, reason: reports.append((name, reason))))
    kernel = jit.Kernel(total, total)
    assert kernel(np.ones(3)) == kernel(np.ones(3)) == 3
    assert reports == [("total", f"numba cannot run: {error}")]


@pytest.mark.skipif(os.name != "posix", reason="needs POSIX modes")
def test_cache_is_the_first_private_and_writable_location(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "shared"))
    private, home = tmp_path / "shared" / f"elanus-{os.getuid()}", str(tmp_path / "home" / "elanus" / "kernels")
    assert jit.cache_directory() == str(private / "kernels")
    private.chmod(0o777)
    assert jit.cache_directory() == home
    (tmp_path / "file").touch()
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "file" / "cache"))
    assert jit.cache_directory() == home
