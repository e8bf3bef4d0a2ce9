"""Detection of the core count, and the cores that background work may use."""

from __future__ import annotations

import _thread
import ctypes
import errno
import os
import struct
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from elanus.base.runtime import core_reservation as cores
from elanus.base.runtime.core_reservation import LongWork, available_cores
from tests.support.platforms import needs_linux
from tests.support.waiting import wait_until

on_linux = needs_linux("threads choose their cores on Linux only")


@pytest.mark.parametrize(
    ("quota", "period", "count"),
    [
        ("max 100000", "", 8),
        ("350000 100000", "", 3),
        ("20000 100000", "", 1),
        ("1600000 100000", "", 8),
        ("-1", "100000", 8),
        ("250000", "100000", 2),
    ],
)
@on_linux
def test_cgroup_quota_limits_core_count(
    quota: str, period: str, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "limit").write_text(f"{quota}\n")
    (tmp_path / cores._PERIOD).write_text(f"{period}\n")
    monkeypatch.setattr(cores, "cgroup_files", lambda names: (tmp_path / "limit", tmp_path / "none"))
    monkeypatch.setattr(os, "sched_getaffinity", lambda thread: set(range(8)))
    assert available_cores() == count


class LongCall:
    """A long call whose thread starts a second one, as libraries do. `cores` returns the current affinity of both."""

    def __init__(self, work: LongWork) -> None:
        self._ended = threading.Event()
        self._threads: list[int] = []
        self._caller = threading.Thread(target=work.run, args=(self._call,))
        self._caller.start()
        wait_until(lambda: len(self._threads) == 2)

    def _call(self) -> None:
        _thread.start_new_thread(self._wait, ())
        self._wait()

    def _wait(self) -> None:
        self._threads.append(threading.get_native_id())
        self._ended.wait()

    def cores(self) -> set[int]:
        both = [os.sched_getaffinity(thread) for thread in self._threads]
        assert both[0] == both[1]
        return both[0]

    def end(self) -> None:
        self._ended.set()
        self._caller.join()


@pytest.fixture
def calls() -> Iterator[list[LongCall]]:
    begun: list[LongCall] = []
    yield begun
    for call in begun:
        call.end()


@pytest.mark.parametrize(
    ("is_served", "is_long", "loop_load"), [(True, True, 1), (True, True, 0.1), (True, False, 1), (False, True, 1)]
)
def test_only_long_work_beside_reads_pauses_and_longer_if_the_loop_is_busy(
    is_served: bool, is_long: bool, loop_load: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses_s: list[float] = []
    clock = SimpleNamespace(now_s=0.0, cpu_s=0.0, sleep=pauses_s.append)
    clock.monotonic, clock.thread_time = lambda: clock.now_s, lambda: clock.cpu_s
    monkeypatch.setattr(cores, "time", clock)
    work = LongWork()
    work.update(0)
    clock.now_s, clock.cpu_s = 1, loop_load
    work.update(int(is_served))

    def compute() -> None:
        clock.cpu_s = 0
        for step_s in (0.0015, 0.0015, 0.004, 5):
            clock.cpu_s += step_s
            work.pause()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(*((work.run, compute) if is_long else (compute,))).result()
    expected_s = [cores.PAUSE_RATIO_MAX * loop_load * counted_s for counted_s in (0.003, 0.004, cores.UNPAUSED_S_MAX)]
    assert pauses_s == pytest.approx(expected_s if is_served and is_long else [])


@on_linux
def test_background_work_leaves_one_core_free_while_serving(
    calls: list[LongCall], monkeypatch: pytest.MonkeyPatch
) -> None:
    everywhere = os.sched_getaffinity(0)
    if len(everywhere) < 2:
        pytest.skip("there is one core")
    monkeypatch.setattr(cores, "available_cores", lambda: len(everywhere))
    monkeypatch.setattr(cores, "IDLE_AFTER_S", float("inf"))
    work = LongWork(spared_cores=1)
    calls.append(LongCall(work))
    work.update(0)
    assert calls[0].cores() == everywhere and work.share(4) == 4
    work.update(1)
    retained = calls[0].cores()
    assert retained < everywhere and len(retained) == len(everywhere) - 1
    assert (work.share(4), work.share(1)) == (3, 1)
    calls.append(LongCall(work))
    assert calls[1].cores() == retained
    work.update(1)
    assert calls[0].cores() == retained
    monkeypatch.setattr(cores, "IDLE_AFTER_S", 0.0)
    work.update(1)
    assert calls[0].cores() == calls[1].cores() == everywhere and work.share(4) == 4
    assert os.sched_getaffinity(0) == everywhere


@on_linux
@pytest.mark.parametrize(("there", "spared"), [(1, 1), (2, 2), (2, 0)])
def test_long_work_always_has_a_core(
    there: int, spared: int, calls: list[LongCall], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cores, "available_cores", lambda: there)
    work = LongWork(spared)
    calls.append(LongCall(work))
    work.update(1)
    assert calls[0].cores() == os.sched_getaffinity(0)


@pytest.mark.parametrize(("core_count", "threads", "allowed"), [(8, 8, 7), (8, 2, 2), (2, 2, 1), (1, 1, 1)])
def test_long_work_takes_fewer_threads_where_they_cannot_be_pinned(
    core_count: int, threads: int, allowed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cores, "available_cores", lambda: core_count)
    monkeypatch.setattr(cores.SYSTEM, "allowed_cores", set)
    work = LongWork(spared_cores=1)
    assert work.limit_threads(threads) == threads
    work.update(1)
    assert work.limit_threads(threads) == work.limit_threads(allowed) == allowed


@on_linux
def test_a_reused_thread_follows_changes_that_came_while_it_was_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    everywhere = os.sched_getaffinity(0)
    monkeypatch.setattr(cores, "available_cores", lambda: len(everywhere))
    work = LongWork(spared_cores=1)
    with ThreadPoolExecutor(1) as pool:
        counts = []
        for responded, idle_after_s in ((0, 0.0), (1, float("inf")), (1, 0.0)):
            monkeypatch.setattr(cores, "IDLE_AFTER_S", idle_after_s)
            work.update(responded)
            counts.append(len(pool.submit(work.run, lambda: os.sched_getaffinity(0)).result()))
    assert counts == [len(everywhere), max(1, len(everywhere) - 1), len(everywhere)]


@on_linux
def test_threads_set_their_scheduler_time_slice() -> None:
    """Linux supports per-thread time slices from version 6.12."""
    usual_ns, seen = turn_ns(), list[int]()

    def choose() -> None:
        for turn_s in (cores.SHORT_TIME_SLICE_S, 0):
            cores.set_time_slice(turn_s)
            seen.append(turn_ns())

    thread = threading.Thread(target=choose)
    thread.start()
    thread.join()
    version = tuple(int(part) for part in os.uname().release.split(".")[:2])
    if usual_ns == 0 or version < (6, 12) or os.sched_getscheduler(0) != os.SCHED_OTHER:
        pytest.skip("this system tells of no turns")
    assert seen[0] == round(1e9 * cores.SHORT_TIME_SLICE_S) < seen[1]
    assert turn_ns() == usual_ns


CHOOSING = {"x86_64": (314, 203, 145), "aarch64": (274, 122, 120)}
"""System call numbers of sched_setattr(2), sched_setaffinity(2) and sched_getscheduler(2), by architecture."""


def refuse_from_now_on(numbers: tuple[int, ...], error: int) -> bool:
    """Make these system calls fail in this thread and its children, as container seccomp(2) filters do.

    Return False if filters are not allowed.
    """
    load, equal, response = 0x20, 0x15, 0x06
    steps = [(load, 0, 0, 0), *((equal, len(numbers) - at, 0, number) for at, number in enumerate(numbers))]
    steps += [(response, 0, 0, 0x7FFF0000), (response, 0, 0, 0x00050000 | error)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = ctypes.create_string_buffer(struct.pack("HP", len(steps), ctypes.addressof(code)))
    control = ctypes.CDLL(None).prctl
    no_new_privileges, filtered, by_program = 38, 22, 2
    return control(no_new_privileges, 1, 0, 0, 0) == 0 and control(filtered, by_program, program, 0, 0) == 0


@on_linux
@pytest.mark.parametrize("error", [errno.EPERM, errno.ENOSYS], ids=("containers", "old systems"))
def test_work_continues_when_scheduler_calls_are_denied(error: int) -> None:
    numbers = CHOOSING.get(os.uname().machine, ())
    everywhere, seen = os.sched_getaffinity(0), list[object]()

    def work() -> None:
        if not numbers or not refuse_from_now_on(numbers, error):
            seen.append("no filters")
            return
        with pytest.raises(OSError) as refused:
            os.sched_setaffinity(0, everywhere)
        cores.set_time_slice(cores.SHORT_TIME_SLICE_S)
        long_work = LongWork(spared_cores=1)
        long_work.update(1)
        long_work.run(lambda: seen.append((refused.value.errno, os.sched_getaffinity(0))))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    if seen == ["no filters"]:
        pytest.skip("this system has no filters for calls")
    assert seen == [(error, everywhere)]


def turn_ns() -> int:
    """Return the calling thread's time slice, or 0 if the system does not report it."""
    message = Path(f"/proc/self/task/{threading.get_native_id()}/sched")
    lines = message.read_text().splitlines() if message.is_file() else []
    return next((int(line.split()[-1]) for line in lines if line.startswith("se.slice")), 0)
