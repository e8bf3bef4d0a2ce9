"""Runs the client scripts with the installed pymilvus and, if configured, with that of another environment."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pymilvus
import pytest

SCRIPTS = Path(__file__).parent
OTHER = os.environ.get("ELANUS_OTHER_CLIENT", "")
"""The interpreter of an environment with another pymilvus; `make ci` sets it."""


INTERPRETERS = [sys.executable, OTHER][: 1 + bool(OTHER)]


@cache
def is_later(interpreter: str) -> bool:
    """Return whether the interpreter's pymilvus supports Milvus 3 features."""
    if interpreter == sys.executable:
        return hasattr(pymilvus, "FunctionChain")
    return not subprocess.run([interpreter, "-c", "from pymilvus import FunctionChain"], capture_output=True).returncode


def run_script(interpreter: str, name: str, uri: str) -> None:
    done = subprocess.run([interpreter, str(SCRIPTS / name), uri], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr[-4000:]
    assert done.stdout.endswith("done\n")


@pytest.mark.slow
@pytest.mark.parametrize("interpreter", INTERPRETERS)
def test_everyday_work(serve: Callable[..., Any], interpreter: str) -> None:
    run_script(interpreter, "everyday.py", serve().uri)


@pytest.mark.slow
@pytest.mark.parametrize("interpreter", INTERPRETERS)
@pytest.mark.parametrize("script", ["later.py", "long_texts.py", "updates.py"])
def test_pymilvus_3_features(serve: Callable[..., Any], interpreter: str, script: str) -> None:
    if not is_later(interpreter):
        pytest.skip("this pymilvus is older")
    run_script(interpreter, script, serve().uri)
