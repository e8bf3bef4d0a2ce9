"""Child processes start in any host, find their parent's packages, and ignore the working directory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from elanus.base.errors import UnavailableError
from elanus.base.platform.interpreter import module_command


def test_child_of_another_host_imports_only_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    vendored = tmp_path / "it's vendored"
    vendored.mkdir()
    (vendored / "job.py").write_text("import sys, tokenize, msgspec; print(sys.argv[1:])")
    for name in ("tokenize", "msgspec"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(1)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", ["", str(tmp_path), str(vendored), *sys.path])
    monkeypatch.setattr(sys, "executable", str(tmp_path / "uwsgi"))
    assert subprocess.check_output(module_command("job", "a"), text=True) == "['a']\n"


def test_frozen_application_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(UnavailableError, match="frozen"):
        module_command("job")
