"""Environments of the bench, below ``bench/.cache``, made on first use from the registries of pip and conda-forge.

The client is pymilvus of exactly `PYMILVUS_VERSION`. Where the project's environment holds another one, or lacks what
draws the plot, the bench starts itself again in an environment of its own with the same versions of everything else,
and Elanus is still served by the project's interpreter. Standard library only: this runs before anything is certain.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / "bench" / ".cache"
PYMILVUS_VERSION = "2.6.17"
INSTALL = "pip install 'elanus[bench]'"
"""What the comparisons need beside the package."""
SERVER_PYTHON = "BENCH_SERVER_PYTHON"
"""Names the project's interpreter once the bench runs in another environment."""

CONDA = ("micromamba", "mamba", "conda")
"""What installs programs of conda-forge; the first that is there does."""

_SHARED = ("faiss-cpu", "grpcio", "msgspec", "numpy", "pyarrow", "protobuf", "uvloop")
_OWN = ("psutil", "matplotlib")


def installed(name: str) -> str | None:
    """The version of an installed distribution, None when it is missing."""
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def require(*names: str) -> None:
    """End with one line that says what to install, unless all are there."""
    missing = [name for name in names if installed(name) is None]
    if missing:
        raise SystemExit(f"bench: needs {', '.join(missing)}: {INSTALL}")


def virtual_environment(name: str, *requirements: str) -> Path:
    """The folder of a virtual environment that holds `requirements`, created when missing."""
    folder = CACHE / f"venv-{name}"
    make = (sys.executable, "-m", "venv", "--clear", str(folder))
    pip = (str(folder / "bin/python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
    return _installed(folder, requirements, make, (*pip, *requirements))


def _installed(folder: Path, wanted: Sequence[str], *commands: Sequence[str]) -> Path:
    """The folder, once the commands have put there what is wanted."""
    stamp, listed = folder / "ready", " ".join(wanted)
    if not (stamp.exists() and stamp.read_text() == listed):
        sys.stderr.write(f"bench: installing {listed} into {folder}\n")
        for command in commands:
            subprocess.run(command, check=True, stdout=sys.stderr)
        stamp.write_text(listed)
    return folder


def import_from(name: str) -> None:
    """Let this process import what a virtual environment of the bench holds, before what its own does."""
    python = f"python{sys.version_info.major}.{sys.version_info.minor}"
    packages = str(CACHE / f"venv-{name}" / "lib" / python / "site-packages")
    if packages not in sys.path:
        sys.path.insert(0, packages)


def conda_environment(name: str, *packages: str) -> Path:
    """The folder of an environment that holds programs of conda-forge, created when missing."""
    folder = CACHE / f"conda-{name}"
    program = next(filter(shutil.which, CONDA), CONDA[0])
    make = (program, "create", "--yes", "--quiet", "--prefix", str(folder))
    return _installed(folder, packages, (*make, "--override-channels", "--channel", "conda-forge", *packages))


def conda_version(name: str, package: str) -> str:
    """The version of a package in such an environment."""
    found = next((CACHE / f"conda-{name}" / "conda-meta").glob(f"{package}-[0-9]*.json"), None)
    return found.name.removeprefix(f"{package}-").partition("-")[0] if found else "(not installed)"


def server_python() -> str:
    """The interpreter of the project's environment, which serves Elanus."""
    return os.environ.get(SERVER_PYTHON, sys.executable)


def requirements_missing(found: Mapping[str, str | None]) -> tuple[str, ...]:
    """What an environment of our own must hold, given the versions found here; empty when this one will do."""
    if found["pymilvus"] == PYMILVUS_VERSION and all(found[name] for name in (*_SHARED, *_OWN)):
        return ()
    shared = (f"{name}=={found[name]}" if found[name] else name for name in _SHARED)
    return (f"pymilvus=={PYMILVUS_VERSION}", *shared, *_OWN)


def enter() -> None:
    """Return where this interpreter will do; else replace this process by the bench in an environment that does."""
    requirements = requirements_missing({name: installed(name) for name in ("pymilvus", *_SHARED, *_OWN)})
    if not requirements or SERVER_PYTHON in os.environ:
        return
    python = str(virtual_environment("bench", *requirements) / "bin/python")
    os.execve(python, [python, "-m", "bench", *sys.argv[1:]], {**os.environ, SERVER_PYTHON: sys.executable})
