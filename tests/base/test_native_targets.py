"""Native code is chosen by what the interpreter and the CPU can run."""

from __future__ import annotations

import platform

import pytest

from elanus.base.native import targets

AVX2 = {"SSE2": True, "AVX2": True, "FMA3": True, "F16C": True}
AVX512 = AVX2 | {"AVX512_SKX": True, "X86_V3": True}


@pytest.mark.parametrize(
    ("features", "names"),
    [
        (AVX2, ["avx2", "portable"]),
        (AVX2 | {"X86_V3": False}, ["portable"]),
        (AVX512 | {"X86_V4": True}, ["avx512", "avx2", "portable"]),
        (AVX512 | {"X86_V4": False}, ["avx2", "portable"]),
        ({"SSE2": False, "ASIMD": True}, ["neon"]),
        ({"VSX": True}, []),
    ],
)
def test_targets_follow_numpy(features: dict[str, bool], names: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(targets, "_cpu_features", lambda: features)
    assert [target.name for target in targets.usable_targets()] == names


@pytest.mark.parametrize("machine", ["ARM64", "AMD64"])
def test_machine_name_under_emulation_changes_nothing(machine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    before = targets.usable_targets()
    monkeypatch.setattr(platform, "machine", lambda: machine)
    assert before and targets.usable_targets() == before
