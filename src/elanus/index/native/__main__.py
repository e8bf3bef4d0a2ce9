"""Compiles the graph and text kernels ahead of time: `python -m elanus.index.native [--in-package]`.

It compiles for all instruction sets of this processor architecture, so an image that is built on one machine has the
kernels on any other.
"""

from __future__ import annotations

import argparse
import sys

from elanus.base.jit import CompileListener
from elanus.base.native.targets import machine_targets
from elanus.index.native.graph import KERNEL
from elanus.text.native import KERNEL as TEXT_KERNEL


def _exit(name: str, reason: str) -> None:
    sys.exit(f"cannot compile the {name} kernel: {reason}")


def main() -> None:
    """Compile the kernels and print their files."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--in-package", action="store_true", help="store them in the installation, not the user's cache"
    )
    in_package = parser.parse_args().in_package
    targets = machine_targets()
    if not targets:
        _exit(KERNEL.name, "it does not support this processor architecture")
    if KERNEL.path(targets[0], in_package=in_package) is None:
        _exit(KERNEL.name, "no directory is writable; set NUMBA_CACHE_DIR to one that is")
    CompileListener.fail = _exit  # type: ignore[method-assign, unused-ignore]
    for kernel in (KERNEL, TEXT_KERNEL):
        kernel.compile(targets, in_package=in_package)
        sys.stdout.writelines(f"{kernel.path(target, in_package=in_package)}\n" for target in targets)


if __name__ == "__main__":
    main()
