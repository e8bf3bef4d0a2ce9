"""The WAL conformance suite on every backend."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.posix import open_posix
from elanus.testing.conformance import wal_follower
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.wal import CASES, Case
from elanus.testing.fakes.faulty_broker import FaultRates
from elanus.testing.fakes.virtual_time import run
from tests.wal.log_harness import FileHarness, MemoryHarness, ObjectHarness, hostile_harness

shared_cases = pytest.mark.parametrize("case", [*CASES, *wal_follower.CASES], ids=case_name)
cases = pytest.mark.parametrize("case", CASES, ids=case_name)
SIZES = pytest.mark.parametrize("file_bytes_max", [300, 1 << 26], ids=["rolling", "one-file"])


@shared_cases
@pytest.mark.parametrize("pause_s", [0.0, 0.01])
def test_memory(case: Case, pause_s: float) -> None:
    run(lambda runtime: case(MemoryHarness(runtime, pause_s)))


@cases
@SIZES
@pytest.mark.parametrize("seed", range(3))
def test_file_on_the_simulated_disk(case: Case, file_bytes_max: int, seed: int) -> None:
    async def main(runtime: Runtime) -> None:
        await case(FileHarness(runtime, "/store/wal", file_bytes_max))

    run(main, seed)


@cases
@SIZES
def test_file_on_the_real_disk(case: Case, file_bytes_max: int, tmp_path: Path) -> None:
    failures: list[object] = []

    async def main() -> None:
        runtime = real_runtime(lambda *failure: failures.append(failure))
        await case(FileHarness(runtime, str(tmp_path / "wal"), file_bytes_max))
        await runtime.stop_tasks()
        runtime.close()

    asyncio.run(main())
    assert not failures


@shared_cases
@pytest.mark.parametrize("seed", range(3))
def test_objects_in_memory(case: Case, seed: int) -> None:
    async def main(runtime: Runtime) -> None:
        await case(ObjectHarness(runtime, MemoryObjectStore()))

    run(main, seed)


@cases
def test_objects_on_the_simulated_disk(case: Case) -> None:
    async def main(runtime: Runtime) -> None:
        await case(ObjectHarness(runtime, await open_posix(runtime, "/store/objects")))

    run(main)


@pytest.mark.extended
@shared_cases
@pytest.mark.parametrize("copies", [0.0, 0.5])
@pytest.mark.parametrize("seed", range(2))
def test_broker_in_memory(case: Case, copies: float, seed: int) -> None:
    async def main(runtime: Runtime) -> None:
        await case(hostile_harness(runtime, FaultRates(copies, delay_s=0.003)))

    run(main, seed)
