"""The instruction sets that native programs are compiled for, and the choice among them."""

from __future__ import annotations

import platform
from collections.abc import Mapping
from importlib import import_module
from typing import Final, NamedTuple

X86, ARM = "x86_64", "aarch64"
_MACHINES: Final = {"x86_64": X86, "amd64": X86, "aarch64": ARM, "arm64": ARM}


class Target(NamedTuple):
    """An instruction set: LLVM's `cpu` and `features`, and NumPy's names for the CPU features that it `needs`."""

    name: str
    machine: str
    cpu: str
    features: str
    needs: tuple[str, ...]


_AVX2: Final = ("AVX2", "FMA3", "F16C")
_AVX512: Final = (*_AVX2, "AVX512_SKX")
# macOS and Windows reserve the register x18. Outlined atomics would be library calls.
_ARM: Final = "+neon,+reserve-x18,-outline-atomics"

TARGETS: Final = {
    target.name: target
    for target in (
        Target("avx512-vnni", X86, "x86-64-v4", "+avx512vnni", (*_AVX512, "AVX512VNNI")),
        Target("avx512", X86, "x86-64-v4", "", _AVX512),
        Target("avx2", X86, "x86-64-v3", "", _AVX2),
        Target("portable", X86, "x86-64", "", ()),
        Target("neon-dot", ARM, "generic", f"{_ARM},+v8.2a,+dotprod", ("ASIMDDP",)),
        Target("neon", ARM, "generic", _ARM, ()),
    )
}
"""The best target of each machine comes first."""


def machine_targets() -> list[Target]:
    """Return all targets of this processor architecture, best first. Other architectures have none."""
    return [target for target in TARGETS.values() if target.machine == _MACHINES.get(platform.machine().lower())]


def usable_targets() -> list[Target]:
    """Return the targets that this CPU can run, best first.

    NumPy detects the features, so `NPY_DISABLE_CPU_FEATURES` hides them here too.
    """
    found: Mapping[str, bool] = getattr(import_module("numpy._core._multiarray_umath"), "__cpu_features__", {})
    return [target for target in machine_targets() if all(map(found.get, target.needs))]
