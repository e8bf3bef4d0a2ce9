"""Loads the model checkers in `specs/`, which is not a package, by file name."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path
from types import ModuleType


def load(name: str) -> ModuleType:
    """Import `specs/<name>.py`."""
    directory = Path(__file__).resolve().parents[2] / "specs"
    path = directory / f"{name}.py"
    spec = importlib.util.spec_from_file_location(f"specs_{name}", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    sys.path.insert(0, str(directory))
    try:
        spec.loader.exec_module(module)
    finally:
        sys.path.remove(str(directory))
    return module
