"""Compiles the graph kernel ahead of time: `python -m elanus.index.native`.

It caches the kernel for all instruction sets of this processor architecture, so an image that is built on one machine
has it on any other.
"""

from __future__ import annotations

import sys

from elanus.base.jit import CompileListener
from elanus.base.native.targets import machine_targets
from elanus.index.native.graph import KERNEL


def _exit(name: str, reason: str) -> None:
    sys.exit(f"cannot compile the {name} kernel: {reason}")


def main() -> None:
    """Compile the kernel and print its files."""
    targets = machine_targets()
    if not targets:
        _exit(KERNEL.name, "it does not support this processor architecture")
    if KERNEL.path(targets[0]) is None:
        _exit(KERNEL.name, "no directory is writable; set NUMBA_CACHE_DIR to one that is")
    CompileListener.fail = _exit  # type: ignore[method-assign, unused-ignore]
    KERNEL.compile(targets)
    sys.stdout.writelines(f"{KERNEL.path(target)}\n" for target in targets)


if __name__ == "__main__":
    main()
