"""Check that `pip install elanus` compiles nothing on any supported platform: `python tools/check_platform_wheels.py`.

pip and uv take a dependency's newest release even if it has only source code for the platform. So each platform is
resolved twice, without the lock file: as they would, and from wheels only. The results must be equal. Needs the index.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
PYTHONS = re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["classifiers"]))
PLATFORMS = {
    "Linux x86-64": ("x86_64-manylinux_2_28", {}),
    "Linux aarch64": ("aarch64-manylinux_2_28", {}),
    "Windows x64": ("x86_64-pc-windows-msvc", {}),
    "macOS 14, Apple silicon": ("aarch64-apple-darwin", {"MACOSX_DEPLOYMENT_TARGET": "14.0"}),
    "macOS 15, Apple silicon": ("aarch64-apple-darwin", {"MACOSX_DEPLOYMENT_TARGET": "15.0"}),
    "macOS 15, Intel": ("x86_64-apple-darwin", {"MACOSX_DEPLOYMENT_TARGET": "15.0"}),
}
"""Those of docs/reference/platforms.md: uv's name for each, and the variables that give it the oldest version."""
UNSUPPORTED = {("Windows x64", "3.15")}
"""faiss-cpu has no wheels for this."""
CERTIFICATE = {"SSL_CERT_FILE": os.environ["PIP_CERT"]} if os.environ.get("PIP_CERT") else {}


def resolve(platform: str, python: str, *options: str) -> set[str]:
    """Return the pinned requirements of an installation. Exits with uv's reason if there is none."""
    target, variables = PLATFORMS[platform]
    command = [sys.executable, "-m", "uv", "pip", "compile", "--no-header", "--no-annotate", *options]
    command += ["--python", sys.executable, "--python-version", python, "--python-platform", target, "pyproject.toml"]
    environment = CERTIFICATE | dict(os.environ) | variables
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"{platform}, Python {python}: {done.stderr}")
    return set(done.stdout.split())


def main() -> bool:
    """Print a line for each platform and Python, and return whether all install from wheels."""
    has_passed = True
    for platform in PLATFORMS:
        for python in PYTHONS:
            if (platform, python) in UNSUPPORTED:
                print(f"{platform}, Python {python}: not supported")
                continue
            compiled = sorted(resolve(platform, python) - resolve(platform, python, "--only-binary", ":all:"))
            print(f"{platform}, Python {python}: {'compiles ' + ', '.join(compiled) if compiled else 'wheels only'}")
            has_passed &= not compiled
    return has_passed


if __name__ == "__main__":
    sys.exit(not main())
