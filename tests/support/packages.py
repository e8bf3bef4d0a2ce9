"""Fake installed packages: modules in a directory, with entry points."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from elanus.functions.providers.local import find_model
from elanus.index.extensions import find_extension
from elanus.model.metrics import find_metric_extension

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def install(directory: Path, modules: Mapping[str, str], entry_points: Mapping[str, Mapping[str, str]]) -> None:
    """Write the modules and the metadata that declares their entry points."""
    for name, text in modules.items():
        (directory / f"{name}.py").write_text(text)
    info = directory / "elanus_beside-1.0.dist-info"
    info.mkdir(exist_ok=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: elanus-beside\nVersion: 1.0\n")
    lines = [
        line
        for group, names in entry_points.items()
        for line in (f"[{group}]", *(f"{name} = {value}" for name, value in names.items()))
    ]
    (info / "entry_points.txt").write_text("\n".join(lines) + "\n")


def example(name: str) -> str:
    """Return the source of an example module."""
    return (EXAMPLES / name / f"elanus_{name}.py").read_text()


def python_path(directory: Path) -> str:
    """Return a PYTHONPATH with which a server finds the packages in `directory`."""
    return os.pathsep.join([str(directory), os.environ.get("PYTHONPATH", "")])


@contextmanager
def on_path(folder: Path) -> Iterator[Path]:
    """Make the packages in `folder` importable in this process for the duration of the block."""
    sys.path.insert(0, str(folder))
    _forget()
    yield folder
    sys.path.remove(str(folder))
    _forget()
    for name, module in [*sys.modules.items()]:
        if (getattr(module, "__file__", None) or "").startswith(f"{folder}{os.sep}"):
            del sys.modules[name]


def _forget() -> None:
    find_extension.cache_clear()
    find_metric_extension.cache_clear()
    find_model.cache_clear()
