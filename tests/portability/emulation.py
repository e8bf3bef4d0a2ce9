"""Python interpreters that run under qemu-user, and so do the interpreters that they start.

Each is a script in `.services/emulation`, with a kernel cache of its own that lasts until the dependencies change.
"""

from __future__ import annotations

import shlex
import shutil
import sys
import sysconfig
import zlib
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.programs import require_program, run_program
from tests.support.releases import ROOT
from tests.support.services import SERVICES

LOCK = ROOT / "requirements-dev.lock"


class Cpu(NamedTuple):
    """QEMU's names of an architecture and a model, and the kernels' targets that it can run."""

    machine: str
    model: str
    targets: tuple[str, ...]


ARM = Cpu("aarch64", "neoverse-n1", ("neon-dot", "neon"))
WITHOUT_AVX = Cpu("x86_64", "Nehalem", ("portable",))


def install_arm_python(root: Path) -> None:
    """Unpack a Python for Arm, and put the dependencies into `root`/packages, unless that is done."""
    if (root / "complete").exists():
        return
    require_program("mmdebstrap", "mmdebstrap")
    if not shutil.which("micromamba"):
        pytest.skip("needs micromamba")
    shutil.rmtree(root, ignore_errors=True)
    packages = "--include=libstdc++6,zlib1g"
    run_program("mmdebstrap", "--variant=extract", "--architectures=arm64", packages, "bookworm", root)
    run_program("sh", ROOT / "tools/install_python.sh", root, "linux-aarch64")
    run_program(
        *(Path(sys.executable).with_name("uv"), "pip", "install", "--python", sys.executable, "--compile-bytecode"),
        *("--target", root / "packages", "--python-platform", "aarch64-manylinux_2_36"),
        *("--only-binary", ":all:", "--constraints", LOCK, "--requirements", "pyproject.toml"),
        *("pytest", "hypothesis", "psutil"),
    )
    (root / "complete").touch()


def create_interpreter(cpu: Cpu) -> Path:
    """Return a `python` that runs this checkout on the CPU, or skip the test."""
    require_program(f"qemu-{cpu.machine}", "qemu-user")
    directory = SERVICES / "emulation" / f"{cpu.model}-{zlib.crc32(LOCK.read_bytes()):08x}"
    directory.mkdir(parents=True, exist_ok=True)
    script, root = directory / "python", directory / "root"
    if cpu is ARM:
        install_arm_python(root)
        home, packages, program = root / "usr/local", root / "packages", ["-L", root, root / "usr/local/bin/python3"]
    else:
        home, packages, program = sys.base_prefix, sysconfig.get_path("purelib"), [sys.executable]
    command = ["env", "-u", "NUMBA_CACHE_DIR", "-u", "PYTHONDONTWRITEBYTECODE", f"XDG_CACHE_HOME={directory}/cache"]
    command += [f"PYTHONHOME={home}", f"PYTHONPATH={ROOT}/src:{packages}"]
    command += [f"qemu-{cpu.machine}", "-cpu", cpu.model, "-0", script, *program]  # -0 sets `sys.executable`.
    script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    script.chmod(0o755)
    return script
