"""The instruction sets that native programs are compiled for, and the choice among them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module
from typing import Final, NamedTuple

X86, ARM = "x86_64", "aarch64"
_BASELINES: Final = {X86: "SSE2", ARM: "ASIMD"}
"""A feature that every CPU of the architecture has."""
_LEVELS: Final = {"x86-64-v3": "X86_V3", "x86-64-v4": "X86_V4"}
"""From 2.4 on, NumPy reports and hides whole levels, which include more than a target `needs` (BMI2, LZCNT, MOVBE)."""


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


def _cpu_features() -> Mapping[str, bool]:
    return getattr(import_module("numpy._core._multiarray_umath"), "__cpu_features__", {})


def machine_targets() -> list[Target]:
    """Return all targets of this interpreter's architecture, best first. Other architectures have none.

    NumPy is built for that architecture. The operating system may name another under emulation, as on Windows on Arm.
    """
    found, is_64_bit = _cpu_features(), sys.maxsize > 1 << 32
    return [target for target in TARGETS.values() if is_64_bit and found.get(_BASELINES[target.machine])]


def usable_targets() -> list[Target]:
    """Return the targets that this CPU can run, best first.

    NumPy detects the features, so `NPY_DISABLE_CPU_FEATURES` hides them here too.
    """
    found = _cpu_features()
    return [
        target
        for target in machine_targets()
        if all(map(found.get, target.needs)) and found.get(_LEVELS.get(target.cpu, ""), True)
    ]
