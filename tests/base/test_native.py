"""A native program is compiled once by a subprocess, and the process that runs it loads neither numba nor LLVM."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import elanus

SOURCE = """
from elanus.base.native.language import Array, data_of, entry, float32s

@entry
def total(values: Array, count: int) -> int:
    found = 0.25
    for at in range(count):
        found += float32s(data_of(values))[at]
    return int(4 * found)

def define(module, target):
    pass
"""
RUN = """
import sys, numpy as np
from elanus.base.jit import CompileListener
from elanus.base.native import program
told = []
CompileListener.notify = told.append
CompileListener.fail = lambda name, reason: told.append(reason.splitlines()[-1])
{prepare}
summing = program.Program("sum", "summing.source", "summing.source")
at_once = summing.request()
found = summing.entries["total"](np.ones(3, np.float32), 3) if summing.wait() else summing.is_possible
assert not {{"numba", "llvmlite"}} & sys.modules.keys()
print(at_once, found, *told)
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    pytest.importorskip("numba", reason="this platform has no numba: nothing is compiled")
    (tmp_path / "summing").mkdir()
    (tmp_path / "summing" / "__init__.py").touch()
    (tmp_path / "summing" / "source.py").write_text(SOURCE)
    return tmp_path


def run(directory: Path, prepare: str = "") -> str:
    """Run the program in a process without a home directory."""
    homes = ("HOME", "LOCALAPPDATA", "XDG_CACHE_HOME", "NUMBA_CACHE_DIR")
    environment = {name: value for name, value in os.environ.items() if name not in homes}
    paths = os.pathsep.join((str(directory), str(Path(elanus.__file__).parents[1])))
    environment |= {"TMPDIR": str(directory), "PYTHONPATH": paths}
    command = [sys.executable, "-c", RUN.format(prepare=prepare)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300, env=environment)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.strip()


@pytest.mark.extended
def test_program_is_cached_and_compiled_again_if_its_file_is_damaged(folder: Path) -> None:
    assert run(folder) == "False 13 sum"
    assert run(folder) == "True 13"
    (file,) = (file for file in folder.glob("elanus-*/kernels/sum-*/*") if file.name != "LOCK")
    file.write_bytes(file.read_bytes()[:-1])
    assert run(folder) == "False 13 sum"


@pytest.mark.extended
def test_program_that_was_compiled_into_its_package_needs_no_cache(folder: Path) -> None:
    install = 'program.Program("sum", *["summing.source"] * 2).compile(program.usable_targets()[:1], in_package=True)'
    assert run(folder, install) == "True 13 sum"
    assert run(folder, "program.cache_directory = lambda: None") == "True 13"


@pytest.mark.extended
def test_program_runs_where_nothing_is_writable(folder: Path) -> None:
    assert run(folder, "program.cache_directory = lambda: None") == "False 13 sum"
    assert not list(folder.glob("elanus-*"))


@pytest.mark.extended
def test_program_that_needs_a_library_is_reported_and_not_loaded(folder: Path) -> None:
    (folder / "summing" / "source.py").write_text("import math" + SOURCE.replace("4 * found", "math.sin(found)"))
    assert run(folder).endswith("native code calls sin, which it does not define")
