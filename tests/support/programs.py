"""Runs the system's programs for tests."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.support.releases import ROOT


def require_program(name: str, package: str) -> None:
    """Skip the test unless the program is installed."""
    if shutil.which(name) is None:
        pytest.skip(f"needs {name}: apt-get install {package}")


def run_program(*words: object) -> str:
    """Run a command in the repository's root, and return its output. Raises AssertionError if it fails."""
    process = subprocess.run(list(map(str, words)), cwd=ROOT, capture_output=True, text=True)
    assert process.returncode == 0, f"{words}: status {process.returncode}\n{process.stdout}\n{process.stderr}"
    return process.stdout.strip()
