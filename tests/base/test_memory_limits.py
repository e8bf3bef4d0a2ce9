"""The memory that a process may use, by its cgroup."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.base.limits import MIB
from elanus.base.platform import cgroups
from elanus.base.process import malloc_tuning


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
