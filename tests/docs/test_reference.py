"""The generated reference pages match the code."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.slow
def test_generated_pages_are_current() -> None:
    done = subprocess.run([sys.executable, ROOT / "tools/docs_reference.py", "--check"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
