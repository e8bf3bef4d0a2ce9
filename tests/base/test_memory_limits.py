"""The memory that a process may use, by its cgroup."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM, cgroups
from elanus.base.process import malloc_tuning
from elanus.base.runtime.system import local_files
from tests.support.platforms import needs_linux


@pytest.mark.parametrize(("hard", "soft"), [("max", 300 * MIB), (300 * MIB, "max"), (400 * MIB, 300 * MIB)])
def test_lower_of_the_hard_and_the_soft_limit_counts(
    hard: object, soft: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in (("cgroup", "0::/"), ("memory.max", hard), ("memory.high", soft)):
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(cgroups, "_GROUPS", tmp_path / "cgroup")
    files = [tmp_path / path.name for path in malloc_tuning._limit_files.__wrapped__()]
    monkeypatch.setattr(malloc_tuning, "_limit_files", lambda: files)
    assert malloc_tuning.machine_memory_bytes() == 300 * MIB


@needs_linux("only Linux has these files")
def test_mapped_files_do_not_count_where_statm_omits_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """gVisor reports no file-backed pages there."""
    from elanus.base.platform import linux

    (tmp_path / "file").write_bytes(bytes(64 * MIB))
    mapped = local_files().map(str(tmp_path / "file"))
    assert not any(mapped[::4096])
    expected_bytes, resident_bytes = SYSTEM.anonymous_bytes(os.getpid()), SYSTEM.resident_bytes()
    monkeypatch.setattr(linux, "_memory_bytes", lambda _: (resident_bytes, 0))
    assert SYSTEM.anonymous_bytes(os.getpid()) == pytest.approx(expected_bytes, abs=16 * MIB)
