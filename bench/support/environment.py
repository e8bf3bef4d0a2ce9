"""The benchmark's pip and conda-forge environments, created below `bench/.cache` on first use.

The client is exactly pymilvus `PYMILVUS_VERSION`. If the project's environment has another version or lacks matplotlib,
the benchmark restarts itself in its own environment, with the same versions of everything else. Elanus still runs on
the project's interpreter. This module uses only the standard library, since it runs first.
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
INSTALL = "pip install '.[bench]'"
"""The command that installs the benchmarks' dependencies."""
SERVER_PYTHON = "BENCH_SERVER_PYTHON"
"""The variable that names the project's interpreter once the benchmark runs in another environment."""

CONDA = ("micromamba", "mamba", "conda")
"""Installers for conda-forge; the first one found is used."""

_SHARED = ("faiss-cpu", "grpcio", "msgspec", "numpy", "pyarrow", "protobuf", "uvloop")
_OWN = ("psutil", "matplotlib")


def installed(name: str) -> str | None:
    """Return an installed distribution's version, or None."""
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def require(*names: str) -> None:
    """Exit with an installation hint if any of the distributions is missing."""
    missing = [name for name in names if installed(name) is None]
    if missing:
        raise SystemExit(f"bench: needs {', '.join(missing)}: {INSTALL}")


def virtual_environment(name: str, *requirements: str, python: str = sys.executable) -> Path:
    """Return the directory of a virtual environment with `requirements`, creating it if needed."""
    directory = CACHE / f"venv-{name}"
    make = (python, "-m", "venv", "--clear", str(directory))
    pip = (str(directory / "bin/python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
    return _installed(directory, requirements, make, (*pip, *requirements))


def _installed(directory: Path, requested: Sequence[str], *commands: Sequence[str]) -> Path:
    """Run the commands unless the directory already has what is wanted, and return it."""
    stamp, listed = directory / "ready", " ".join(requested)
    if not (stamp.exists() and stamp.read_text() == listed):
        sys.stderr.write(f"bench: installing {listed} into {directory}\n")
        for command in commands:
            subprocess.run(command, check=True, stdout=sys.stderr)
        stamp.write_text(listed)
    return directory


def import_from(name: str) -> None:
    """Put one of the benchmark's virtual environments first on this process's import path."""
    python = f"python{sys.version_info.major}.{sys.version_info.minor}"
    packages = str(CACHE / f"venv-{name}" / "lib" / python / "site-packages")
    if packages not in sys.path:
        sys.path.insert(0, packages)


def conda_environment(name: str, *packages: str) -> Path:
    """Return the directory of a conda-forge environment with `packages`, creating it if needed."""
    directory = CACHE / f"conda-{name}"
    program = next(filter(shutil.which, CONDA), CONDA[0])
    make = (program, "create", "--yes", "--quiet", "--prefix", str(directory))
    return _installed(directory, packages, (*make, "--override-channels", "--channel", "conda-forge", *packages))


def conda_version(name: str, package: str) -> str:
    """Return the version of a package in a conda environment."""
    found = next((CACHE / f"conda-{name}" / "conda-meta").glob(f"{package}-[0-9]*.json"), None)
    return found.name.removeprefix(f"{package}-").partition("-")[0] if found else "(not installed)"


def server_python() -> str:
    """Return the project's interpreter, which runs Elanus."""
    return os.environ.get(SERVER_PYTHON, sys.executable)


def requirements_missing(found: Mapping[str, str | None]) -> tuple[str, ...]:
    """Return the requirements of a separate environment, or nothing if the versions `found` here will do."""
    if found["pymilvus"] == PYMILVUS_VERSION and all(found[name] for name in (*_SHARED, *_OWN)):
        return ()
    shared = (f"{name}=={found[name]}" if found[name] else name for name in _SHARED)
    return (f"pymilvus=={PYMILVUS_VERSION}", *shared, *_OWN)


def enter() -> None:
    """Restart the benchmark in a separate environment, unless this one will do."""
    requirements = requirements_missing({name: installed(name) for name in ("pymilvus", *_SHARED, *_OWN)})
    if not requirements or SERVER_PYTHON in os.environ:
        return
    python = str(virtual_environment("bench", *requirements) / "bin/python")
    source = str(ROOT / "src")  # That environment lacks Elanus, whose platform layer starts the servers.
    variables = {**os.environ, SERVER_PYTHON: sys.executable, "PYTHONPATH": source}
    os.execve(python, [python, "-m", "bench", *sys.argv[1:]], variables)


def compile_kernel() -> None:
    """Compile the HNSW kernel, once per machine, for all processes that this one starts.

    Otherwise each node with a cache directory of its own would compile it during the measurement.
    """
    os.environ["NUMBA_CACHE_DIR"] = str(CACHE / "kernels")
    subprocess.run([sys.executable, "-m", "elanus.index.native"], stdout=subprocess.DEVNULL, check=True)
