"""Conformance of the local `ObjectStore` implementations: in memory, on disk, and on the simulated disk with and
without hard links.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import NoHardLinksError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import local_files, real_runtime
from elanus.base.runtime.system_files import SystemFiles
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.posix import open_posix
from elanus.objects.store import ObjectStore
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.objects import CASES, Case, Step, check_history, contents, histories
from elanus.testing.fakes import virtual_time
from elanus.testing.fakes.disk import ForgettingDisk
from tests.support.volumes import KINDS, mounted


class Stick(SystemFiles):
    """The real disk without hard links, slowed down so that writers interleave."""

    def exists(self, path: str) -> bool:
        found = super().exists(path)
        time.sleep(0.001)
        return found

    def link(self, source: str, target: str) -> None:
        raise NoHardLinksError("this stick makes no hard links")


def play(kind: str, directory: Path, scenario: Callable[[ObjectStore], Awaitable[None]]) -> None:
    """Run the scenario on an empty store of that kind."""

    async def real() -> None:
        runtime = real_runtime(lambda name, error: None)
        used = replace(runtime, files=local_files(Stick)) if kind == "stick" else runtime
        try:
            await scenario(await open_posix(used, (directory / "objects").as_posix()))
        finally:
            runtime.close()

    async def virtual(runtime: Runtime) -> None:
        await scenario(await open_posix(runtime, "/volume/objects"))

    async def memory(runtime: Runtime) -> None:
        await scenario(MemoryObjectStore())

    if kind in ("posix", "stick"):
        asyncio.run(real())
    elif kind == "memory":
        virtual_time.run(memory)
    else:
        virtual_time.run(virtual, files=ForgettingDisk(hard_links=kind != "no hard links"))


@pytest.mark.parametrize("case", CASES, ids=case_name)
@pytest.mark.parametrize("kind", ["memory", "posix", "stick", "fake disk", "no hard links"])
def test_case(kind: str, case: Case, tmp_path: Path) -> None:
    if kind in ("fake disk", "no hard links") and case.__name__ == "local_files_hold_the_object":
        return
    play(kind, tmp_path, case)


@settings(max_examples=60, deadline=None)
@given(history=histories(), kind=st.sampled_from(["memory", "fake disk", "no hard links"]))
def test_history(history: list[Step], kind: str) -> None:
    async def scenario(store: ObjectStore) -> None:
        await check_history(store, history)

    play(kind, Path(), scenario)


@settings(max_examples=15, deadline=None)
@given(history=histories())
def test_posix_history_survives_reopening(history: list[Step]) -> None:
    with tempfile.TemporaryDirectory() as name:
        retained: dict[str, bytes] = {}

        async def begin(store: ObjectStore) -> None:
            retained.update(await check_history(store, history))

        async def look(store: ObjectStore) -> None:
            assert await contents(store) == retained

        play("posix", Path(name), begin)
        play("posix", Path(name), look)


@pytest.fixture(scope="module", params=KINDS)
def volume(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with mounted(request.param, tmp_path_factory.mktemp("volume")) as directory:
        yield directory


@pytest.mark.extended
@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_case_on_a_mounted_volume(volume: Path, case: Case) -> None:
    play("posix", volume / case_name(case), case)


PUTS = """
import asyncio, sys, time
from dataclasses import replace
from elanus.base.errors import NoHardLinksError
from elanus.base.runtime.system_files import SystemFiles
from elanus.base.runtime.system import real_runtime
from elanus.objects.posix import open_posix
from elanus.objects.store import ObjectExistsError

class Stick(SystemFiles):
    def exists(self, path):
        found = super().exists(path)
        time.sleep(0.002)
        return found

    def link(self, source, target):
        raise NoHardLinksError("none")

async def main():
    runtime = replace(real_runtime(print), files=Stick())
    store = await open_posix(runtime, sys.argv[1], shared=True)
    print("ready", flush=True)
    sys.stdin.readline()
    for number in range(50):
        try:
            await store.put(f"a/{number}", sys.argv[2].encode())
            print(number, flush=True)
        except ObjectExistsError:
            pass

asyncio.run(main())
"""


@pytest.mark.extended
def test_conditional_put_is_atomic_across_processes_without_hard_links(tmp_path: Path) -> None:
    writers = [
        subprocess.Popen(
            [sys.executable, "-c", PUTS, str(tmp_path), str(number)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for number in range(3)
    ]
    for writer in writers:
        assert writer.stdout is not None and writer.stdout.readline() == "ready\n"
    for writer in writers:
        assert writer.stdin is not None
        writer.stdin.write("\n")
        writer.stdin.flush()
    won = [line for writer in writers for line in writer.communicate(timeout=60)[0].split()]
    assert sorted(map(int, won)) == list(range(50))
