"""Threads, tasks and the directory lock of the real runtime."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import gc
import inspect
import os
import subprocess
import sys
import threading
import time
import weakref
from contextlib import closing, suppress
from pathlib import Path

import pytest

from elanus.base.errors import InUseError, OverloadedError, StorageError, UnavailableError
from elanus.base.process.directory_lock import DirectoryLock
from elanus.base.runtime.core_reservation import LongWork
from elanus.base.runtime.system import RealRuntime, real_runtime
from elanus.base.runtime.tasks import TaskScope
from elanus.base.runtime.thread_pools import (
    BACKGROUND_NICENESS,
    BACKGROUND_THREADS,
    ThreadPool,
    gather_in_threads,
    run_in_threads,
    run_long_step,
)
from tests.support.platforms import needs_linux


def with_runtime(work) -> list[tuple[str, BaseException]]:  # type: ignore[no-untyped-def]
    failures: list[tuple[str, BaseException]] = []

    async def main() -> None:
        runtime = real_runtime(lambda name, error: failures.append((name, error)), cores=2)
        try:
            await work(runtime)
        finally:
            await runtime.stop_tasks()
            runtime.close()

    asyncio.run(main())
    return failures


def test_clock_and_random() -> None:
    async def work(runtime: RealRuntime) -> None:
        before_ms, now_ms, after_ms = time.time() * 1000, runtime.clock.now_ms(), time.time() * 1000
        assert before_ms - 20 <= now_ms <= after_ms + 20  # Windows's clock ticks every 16 ms.
        before = runtime.clock.monotonic_s()
        await runtime.clock.sleep(0)
        assert runtime.clock.monotonic_s() >= before
        tokens = {runtime.random.token() for _ in range(1000)}
        assert len(tokens) == 1000 and all(len(token) == 16 and int(token, 16) >= 0 for token in tokens)
        assert all(0 <= runtime.random.uniform() < 1 and runtime.random.below(3) in (0, 1, 2) for _ in range(100))

    assert with_runtime(work) == []


def test_outcomes_of_concurrent_calls_keep_their_order() -> None:
    others_end = threading.Event()

    def first() -> None:
        others_end.wait()
        raise ValueError("first")

    def last() -> None:
        others_end.set()
        raise KeyError("last")

    one, two, three = gather_in_threads([first, lambda: 2, last])
    assert (type(one), two, type(three)) == (ValueError, 2, KeyError)
    with pytest.raises(ValueError, match="first"):
        run_in_threads([first, last])
    assert gather_in_threads([]) == []


def test_calls_run_on_bounded_threads_and_propagate_errors() -> None:
    async def work(runtime: RealRuntime) -> None:
        names = await asyncio.gather(*(runtime.compute.run(lambda: threading.current_thread().name) for _ in range(50)))
        assert set(names) <= {"serving-0", "serving-1", "serving-2"}
        assert await runtime.compute.run_io(divmod, 7, 2) == (3, 1)
        with pytest.raises(ZeroDivisionError):
            await runtime.compute.run_io(divmod, 7, 0)
        with pytest.raises(StorageError):
            await runtime.compute.run_io(runtime.files.read, "/")

    assert with_runtime(work) == []


@needs_linux("threads have a priority of their own on Linux only")
@pytest.mark.parametrize(("is_embedded", "is_searched"), [(False, False), (False, True), (True, True), (True, False)])
def test_only_work_that_no_search_waits_for_has_low_priority(
    is_embedded: bool, is_searched: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    long_work = LongWork()
    long_work.is_embedded = is_embedded
    monkeypatch.setattr("elanus.base.runtime.thread_pools.LONG_WORK", long_work)
    monkeypatch.setattr("elanus.base.runtime.core_reservation.IDLE_AFTER_S", 1000.0)
    long_work.update(int(is_searched))
    normal = read_niceness()
    low = min(19, normal + BACKGROUND_NICENESS)
    of_jobs = low if is_embedded and not is_searched else normal

    def build() -> list[int]:
        first = run_long_step(read_niceness)
        long_work.update(2)  # A search arrives.
        return [first, run_long_step(read_niceness)]

    async def work(runtime: RealRuntime) -> None:
        compute = runtime.compute
        threads = await asyncio.gather(*(compute.run_background(threading.get_ident) for _ in range(20)))
        assert len(set(threads)) <= BACKGROUND_THREADS
        assert await compute.run_background(read_niceness) == of_jobs
        assert await compute.run_low_priority(read_niceness) == low
        assert await compute.run_build(build) == [of_jobs, normal]
        with pytest.raises(ZeroDivisionError):
            await compute.run_build(run_long_step, lambda: 1 // 0)

    assert with_runtime(work) == []


def read_niceness() -> int:
    return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())


def test_initializers_run_once_per_thread_and_their_failure_reaches_the_caller() -> None:
    async def main() -> None:
        seen: list[int] = []
        pool = ThreadPool("pool", 2, lambda: seen.append(threading.get_ident()))
        used = set(await asyncio.gather(*(pool.run(threading.get_ident) for _ in range(40))))
        assert used <= set(seen) and len(seen) == len(set(seen)) <= 2
        pool.close()
        with pytest.raises(OverloadedError):
            await pool.run(int)

        def broken() -> None:
            raise RuntimeError("no such library")

        with pytest.raises(RuntimeError):
            await ThreadPool("broken", 1, broken).run(int)

    asyncio.run(main())


def test_a_cancelled_call_that_has_not_begun_is_skipped() -> None:
    async def main() -> None:
        pool = ThreadPool("pool", 1)
        gate, ran = threading.Event(), []
        first = asyncio.ensure_future(pool.run(gate.wait))
        second = asyncio.ensure_future(pool.run(ran.append, 2))
        third = asyncio.ensure_future(pool.run(ran.append, 3))
        await asyncio.sleep(0)
        second.cancel()
        await asyncio.sleep(0)
        gate.set()
        await asyncio.gather(first, third)
        assert ran == [3]
        pool.close()

    asyncio.run(main())


def test_a_task_that_dies_is_reported_once_and_a_cancelled_one_is_not() -> None:
    async def work(runtime: RealRuntime) -> None:
        async def dies() -> None:
            raise ValueError("unexpected")

        async def waits() -> None:
            await asyncio.Event().wait()

        job = runtime.tasks.spawn(dies(), name="dies")
        with pytest.raises(ValueError, match="unexpected"):
            await job.wait()
        waiting = runtime.tasks.spawn(waits(), name="waits")
        assert runtime.tasks.names() == ["waits"] and not waiting.done()
        waiting.cancel()
        await waiting.wait()
        assert waiting.done() and job.done()
        with pytest.raises(TimeoutError):
            await runtime.tasks.timeout(0.001, waits())
        runtime.tasks.spawn(waits(), name="stopped at the end")

    failures = with_runtime(work)
    assert [(name, type(error)) for name, error in failures] == [("dies", ValueError)]


def test_directory_lock_is_exclusive_and_names_its_holder(tmp_path: Path) -> None:
    lock = DirectoryLock.acquire(str(tmp_path))
    assert lock.held()
    with pytest.raises(InUseError, match=str(os.getpid())):
        DirectoryLock.acquire(str(tmp_path))
    lock.release()
    lock.release()
    assert not lock.held()
    with pytest.raises(InUseError):
        lock.check()
    DirectoryLock.acquire(str(tmp_path)).release()
    assert (tmp_path / "LOCK").exists()
    with pytest.raises(StorageError):
        DirectoryLock.acquire(str(tmp_path / "missing"))


HOLD = """
import os, sys
from elanus.base.process.directory_lock import DirectoryLock
lock = DirectoryLock.acquire(sys.argv[1])
child = os.fork()
if child == 0:
    os.write(1, b"child holds\\n" if lock.held() else b"child does not\\n")
    sys.stdin.read()
    os._exit(0)
os.write(1, b"parent holds\\n" if lock.held() else b"parent does not\\n")
os.read(0, 1)
os._exit(0)
"""


def test_unwritable_directory_error_suggests_remedy(tmp_path: Path) -> None:
    DirectoryLock.acquire(str(tmp_path / "new" / "folder"), make=True).release()
    (tmp_path / "file").touch()
    for wrong in (tmp_path / "file", tmp_path / "file" / "folder", Path("/proc/folder")):
        with pytest.raises(StorageError, match="choose another"):
            DirectoryLock.acquire(str(wrong), make=True)


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS])
def test_unlockable_directory_error_suggests_remedy(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def flock(descriptor: int, operation: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "flock", flock)
    with pytest.raises(StorageError, match=r"cannot lock files.*local disk"):
        DirectoryLock.acquire(str(tmp_path))


def test_a_fork_neither_holds_nor_keeps_the_lock(tmp_path: Path) -> None:
    """The directory is free as soon as the parent is killed, although its child is still alive."""
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert holder.stdin is not None and holder.stdout is not None
    lines = {holder.stdout.readline(), holder.stdout.readline()}
    assert lines == {b"child does not\n", b"parent holds\n"}
    with pytest.raises(InUseError, match=str(holder.pid)):
        DirectoryLock.acquire(str(tmp_path))
    holder.kill()
    holder.wait()
    DirectoryLock.acquire(str(tmp_path)).release()
    holder.stdin.close()
    holder.stdout.close()


def test_task_cancelled_before_start_leaves_no_unawaited_coroutine() -> None:
    async def work(runtime: RealRuntime) -> None:
        scope = TaskScope(runtime.tasks, lambda: None)
        never = asyncio.sleep(1)
        scope.spawn(never, name="never")
        await scope.end()
        assert inspect.getcoroutinestate(never) == inspect.CORO_CLOSED
        with pytest.raises(UnavailableError):
            scope.spawn(asyncio.sleep(1), name="after the end")

    assert with_runtime(work) == []


@pytest.mark.parametrize("fails", [False, True])
def test_a_finished_call_frees_its_arguments_without_the_garbage_collector(fails: bool) -> None:
    def read(mapping: object) -> None:
        if fails:
            raise StorageError("not cached")

    async def is_freed(pool: ThreadPool) -> bool:
        mapping = set[int]()
        reference = weakref.ref(mapping)
        with suppress(StorageError):
            await pool.run(read, mapping)
        del mapping
        await asyncio.sleep(0)  # The step that resumed this task has the exception.
        return reference() is None

    gc.disable()
    try:
        with closing(ThreadPool("test", 1)) as pool:
            assert all(asyncio.run(is_freed(pool)) for _ in range(20))
    finally:
        gc.enable()
