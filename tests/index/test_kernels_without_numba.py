"""Kernel compilation: skipped without numba, done in a subprocess if it can be cached, and never blocking a search."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import elanus
from elanus.base.process.private_directory import private_cache_directory, private_temporary_directory

SEARCH = """
import sys
{prepare}
import pyarrow as pa, numpy as np
from elanus.index import registry
from elanus.base.jit import is_compiled
from elanus.index.columns.sparse import pack_sparse_queries
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
def row(*pairs):
    return b"".join(np.uint32(d).tobytes() + np.float32(w).tobytes() for d, w in pairs)
column = pa.array([row((1, 2.0), (7, 1.0)), row((7, 3.0)), row((2, 1.0))], pa.large_binary())
field = FieldSchema(100, "v", DataType.SPARSE_FLOAT_VECTOR)
resolved = registry.resolve({{"metric_type": "IP", "index_type": "SPARSE_INVERTED_INDEX"}}, field)
index = registry.load(memoryview(b"".join(registry.build(resolved, column, 1))))
assert "numba" not in sys.modules or sys.modules["numba"] is None, "loaded before it was needed"
found = index.search(pack_sparse_queries([row((7, 1.0))]), 3, None, {{}})
print(found.rows.tolist(), found.scores.tolist(), is_compiled())
"""

# This kernel's fallback returns the opposite sign, so that tests can distinguish them.
KERNEL = """
import numpy as np
from elanus.base.jit import kernel

def negative(values):
    return -float(values.sum())

@kernel(negative)
def total(values):
    found = 0.0
    for value in values:
        found += value
    return found
"""
CALL = """
import sys, time, numpy as np
from elanus.base.jit import CompileListener
from summing import total
told = []
CompileListener.notify = told.append
first = total.{way}(np.ones(3))
while not total.is_ready:
    time.sleep(0.01)
print(first, total.now(np.ones(3)), told, sum(total.dispatcher().stats.cache_misses.values()))
"""


def answer(code: str, environment: dict[str, str]) -> str:
    message = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300, env=environment)
    assert message.returncode == 0, message.stderr
    return message.stdout.strip()


@pytest.fixture
def summing(tmp_path: Path) -> dict[str, str]:
    """Return an environment without a home directory in which `summing` and Elanus are importable."""
    pytest.importorskip("numba", reason="this platform has no numba: nothing is compiled")
    modules = tmp_path / "modules"
    modules.mkdir()
    (modules / "summing.py").write_text(KERNEL)
    return {"PATH": os.environ["PATH"], "PYTHONDONTWRITEBYTECODE": "1", "PYTHONPATH": found_in(modules)}


def found_in(modules: Path) -> str:
    return os.pathsep.join((str(modules), str(Path(elanus.__file__).parents[1])))


@pytest.mark.slow
def test_numpy_fallbacks_are_used_without_numba() -> None:
    code = SEARCH.format(prepare="sys.modules['numba'] = None")
    assert answer(code, dict(os.environ)) == "[[1, 0, -1]] [[3.0, 1.0, -inf]] False"


@pytest.mark.extended
def test_search_does_not_wait_for_compilation(tmp_path: Path) -> None:
    """Compilation never finishes here, so waiting for it would hang."""
    pytest.importorskip("numba", reason="this platform has no numba: nothing is compiled")
    endless = "import threading; from elanus.base.jit import CompileListener\n"
    endless += "CompileListener.notify = lambda name: threading.Event().wait()"
    found = answer(SEARCH.format(prepare=endless), {**os.environ, "XDG_CACHE_HOME": str(tmp_path)})
    assert found == "[[1, 0, -1]] [[3.0, 1.0, -inf]] True"


@pytest.mark.extended
def test_without_home_directory_kernels_are_cached_in_the_temporary_one(
    tmp_path: Path, summing: dict[str, str]
) -> None:
    assert answer(CALL.format(way="__call__"), summing | {"TMPDIR": str(tmp_path)}) == "3.0 3.0 ['total'] 0"
    assert list(tmp_path.glob("elanus-*/kernels/*/*.kept"))


@pytest.mark.slow
def test_fallback_stays_if_the_compiler_fails(tmp_path: Path, summing: dict[str, str]) -> None:
    """The kernel is not compiled in this process instead."""
    code = "import sys; sys.frozen = True" + CALL.format(way="__call__")
    assert answer(code, summing | {"TMPDIR": str(tmp_path)}) == "-3.0 -3.0 ['total'] 0"


@pytest.mark.extended
def test_kernels_are_compiled_once_in_a_subprocess(tmp_path: Path, summing: dict[str, str]) -> None:
    """They are cached in the user's directory and shared by all installations; the first caller is told of
    the delay.
    """
    environment = summing | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    assert answer(CALL.format(way="soon"), environment) == "-3.0 3.0 ['total'] 0"
    assert list((tmp_path / "cache" / "elanus" / "kernels").rglob("*.nbc"))
    other = (tmp_path / "modules").rename(tmp_path / "other")
    assert answer(CALL.format(way="__call__"), environment | {"PYTHONPATH": found_in(other)}) == "3.0 3.0 [] 0"


def test_private_directory_is_accessible_only_to_its_user(tmp_path: Path) -> None:
    found = private_cache_directory("things", {"HOME": str(tmp_path)})
    assert found == str(tmp_path / ".cache" / "elanus" / "things")
    assert private_cache_directory("things", {"XDG_CACHE_HOME": str(tmp_path / "cache")}) is not None
    for environment in ({}, {"XDG_CACHE_HOME": "relative"}, {"HOME": ""}, {"HOME": "/proc/1/nowhere"}):
        assert private_cache_directory("things", environment) is None
    Path(found).chmod(0o777)
    assert private_cache_directory("things", {"HOME": str(tmp_path)}) is None


def test_temporary_directory_is_refused_if_another_user_could_have_made_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    found = private_temporary_directory("things")
    assert found is not None
    parent = Path(found).parent
    assert parent.parent == tmp_path
    parent.chmod(0o777)
    assert private_temporary_directory("things") is None
    parent.chmod(0o700)
    parent.symlink_to(parent.rename(tmp_path / "elsewhere"))
    assert private_temporary_directory("things") is None
