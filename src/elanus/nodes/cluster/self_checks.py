"""A process's tests of what it needs: the object store, the WAL's broker, its disk and its peers.

A check's probe runs rarely while all is well. It runs every `RECHECK_S` while the check has failed lately, or is
*suspect* because another node fails it. A real call that fails only starts probes, and they decide. So the error
of one file or request counts for nothing.

A probe fails with an error, or without a reply for half a period. A slow one passes, and so does one that is refused
for lack of capacity. A probe that times out while real calls succeed has only been queued behind them. If a probe is
slow because the store's client had to repeat it, that time counts as an outage.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from elanus.base.errors import DiskFullError, ElanusError, OverloadedError, StorageError, UnforeseenError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Files, Job, Runtime
from elanus.model.fitness import DISK, PEER, STORE, STORE_WRITES, Check, CheckResult
from elanus.objects import paths
from elanus.objects.store import ObjectStore, watch_requests

type Probe = Callable[[], Coroutine[Any, Any, object]]

PERIOD_S_MIN: Final = 6.0
"""The period is the lease, but no less than this: a busy process may be silent for a few seconds."""
RECHECK_S: Final = 1.0
PROBE_TTL_MS: Final = 60_000
"""After this time, the coordinator deletes a probe's object that its writer has left."""
ERROR_LENGTH_MAX: Final = 400
DISK_PROBE_NAME: Final = "disk-check"

_PROBED: Final[ContextVar[_CheckState | None]] = ContextVar("probed_check", default=None)
"""The check whose probe the current task runs."""


class _CheckState:
    """One check's probe and recent history. Times are monotonic."""

    def __init__(self, runtime: Runtime, probe: Probe, period_s: float, idle_s: float) -> None:
        self._runtime = runtime
        self._probe = probe
        self._period_s = period_s
        self._idle_s = idle_s
        self._woken = asyncio.Event()
        self.is_suspect = False
        self._outages: deque[tuple[float, float]] = deque()
        """The start and end of each time of failure within the last two periods."""
        self._is_failing = False
        self._since_ms = 0
        self._error = ""
        self._passes: tuple[float, float] | None = None
        """When the first and the latest probe passed, since the check became suspect."""
        self._call_passed_s = self._call_failed_s = -math.inf
        self._attempt_failed_s = -math.inf
        """When a request of the probe itself last failed."""

    def set_suspect(self, is_suspect: bool) -> None:
        """Set whether another node's failure makes this check's result matter."""
        if is_suspect and not self.is_suspect:
            self._passes = None
            self._woken.set()
        self.is_suspect = is_suspect

    def record_call(self, *, has_failed: bool) -> None:
        """Record the outcome of a request."""
        if has_failed:
            self._call_failed_s = self._runtime.clock.monotonic_s()
            if _PROBED.get() is self:
                self._attempt_failed_s = self._call_failed_s
            self.doubt()
        else:
            self._call_passed_s = self._runtime.clock.monotonic_s()

    def doubt(self) -> None:
        """Have the probe run soon."""
        self._woken.set()

    def describe(self, check: Check) -> CheckResult | None:
        """Return the result, or None if there is nothing to report: no failure to speak of, and no pass to prove."""
        now_s, period_s = self._runtime.clock.monotonic_s(), self._period_s
        pass_age_s_max = period_s / 4
        if self._has_failed_lately():
            failed_s = sum(max(0.0, end_s - max(start_s, now_s - 2 * period_s)) for start_s, end_s in self._outages)
            if failed_s < period_s / 3:
                return None
            # By then, every witness has withdrawn a pass from before this outage, which all nodes may share.
            has_outlasted_passes = now_s - self._outages[-1][0] > pass_age_s_max + 1.5 * RECHECK_S
            return CheckResult(
                kind=check.kind,
                peer_id=check.peer_id,
                since_ms=self._since_ms,
                error=self._error,
                is_failing=self._is_failing and has_outlasted_passes,
                is_lasting=failed_s >= period_s,
            )
        if not self.is_suspect or self._passes is None:
            return None
        first_s, latest_s = self._passes
        # A pass that is brief or old could have fallen between the phases of an outage that all nodes share.
        if latest_s - first_s < period_s / 4 or now_s - latest_s > pass_age_s_max:
            return None
        return CheckResult(kind=check.kind, peer_id=check.peer_id)

    def _has_failed_lately(self) -> bool:
        return bool(self._outages) and self._runtime.clock.monotonic_s() - self._outages[-1][1] < self._period_s

    async def run(self) -> None:
        """Probe until cancelled."""
        _PROBED.set(self)
        while True:
            # The first probe after a failed call may fall into the pause of a fault that is on and off.
            has_call_failed = self._runtime.clock.monotonic_s() - self._call_failed_s < self._period_s / 3
            if not (self.is_suspect or has_call_failed or self._has_failed_lately()):
                await self._wait_until_due()
            self._woken.clear()
            await self._run_probe()
            await self._runtime.clock.sleep(RECHECK_S)

    async def _wait_until_due(self) -> None:
        if self._idle_s == math.inf:
            await self._woken.wait()
            return
        with suppress(TimeoutError):
            await self._runtime.tasks.timeout(self._idle_s, self._woken.wait())

    async def _run_probe(self) -> None:
        tasks, timeout_s = self._runtime.tasks, self._period_s / 2
        began_s = self._runtime.clock.monotonic_s()
        try:
            with isolate_errors(tasks, "fitness check"):
                is_answered = await self._await_probe(timeout_s)
        except UnforeseenError:
            return  # It has been reported, and says nothing about the node.
        except ElanusError as error:
            self._record_failure(began_s, error.message)
            return
        if is_answered:
            if self._attempt_failed_s > began_s + RECHECK_S:
                self._record_failure(began_s, "requests succeed only when they are repeated")
            self._record_pass()
        elif self._call_passed_s < began_s or self._call_failed_s >= began_s:
            self._record_failure(began_s, f"no answer within {timeout_s:g} s")

    async def _await_probe(self, timeout_s: float) -> bool:
        """Return whether the probe was answered in time. Raises its error."""
        try:
            with suppress(DiskFullError, OverloadedError):
                await self._runtime.tasks.timeout(timeout_s, self._probe())
        except TimeoutError:
            return False
        return True

    def _record_pass(self) -> None:
        now_s = self._runtime.clock.monotonic_s()
        self._is_failing = False
        self._passes = (now_s if self._passes is None else self._passes[0], now_s)

    def _record_failure(self, began_s: float, error: str) -> None:
        clock = self._runtime.clock
        now_s = clock.monotonic_s()
        # Any longer time has passed while this process was paused.
        earliest_s = now_s - self._period_s / 2 - 2 * RECHECK_S
        if self._is_failing and self._outages[-1][1] >= earliest_s:
            start_s, _ = self._outages.pop()
        else:
            start_s = max(began_s, earliest_s)
            if not self._has_failed_lately():
                self._since_ms = clock.now_ms() - round(1000 * (now_s - start_s))
                self._error = error[:ERROR_LENGTH_MAX]
        self._outages.append((start_s, now_s))
        while self._outages[0][1] < now_s - 2 * self._period_s:
            self._outages.popleft()
        self._is_failing, self._passes = True, None


class SelfChecks:
    """The checks of one process. A failure that has lasted for `period_s` makes it unfit."""

    def __init__(self, runtime: Runtime, lease_s: float) -> None:
        self.period_s = max(lease_s, PERIOD_S_MIN)
        self._runtime = runtime
        self._states: dict[Check, _CheckState] = {}
        self._jobs: dict[Check, Job] = {}

    @property
    def checks(self) -> Collection[Check]:
        """What is tested, as a live view."""
        return self._states.keys()

    def add(self, check: Check, probe: Probe, idle_s: float = math.inf) -> None:
        """Start a check, whose probe runs every `idle_s` while nothing calls it into doubt."""
        state = self._states[check] = _CheckState(self._runtime, probe, self.period_s, idle_s)
        self._jobs[check] = self._runtime.tasks.spawn(state.run(), name="fitness check")

    def remove(self, check: Check) -> None:
        """End a check."""
        del self._states[check]
        self._jobs.pop(check).cancel()

    def add_store(self, objects: ObjectStore, *, writes: bool, idle_s: float = math.inf) -> None:
        """Check that the store can be read and, if the process `writes` to it, written. Idle probes only read."""
        self.add(Check(STORE), partial(objects.stat, paths.CLUSTER), idle_s)
        if writes:
            self.add(Check(STORE_WRITES), partial(self._write_object, objects))
        watch_requests(objects, self._record_request)

    def add_disk(self, directory: str, idle_s: float = math.inf, *, syncs: bool = False) -> None:
        """Check that a file can be written in this directory. A cache never syncs, which is slow on a busy disk."""
        runtime = self._runtime
        self.add(Check(DISK), partial(runtime.compute.run_io, _write_file, runtime.files, directory, syncs), idle_s)

    def doubt_storage(self) -> None:
        """Probe everything but the peers soon, since a call has failed in a way that storage could explain."""
        for check, state in self._states.items():
            if check.kind != PEER:
                state.doubt()

    def set_suspects(self, suspects: Collection[Check]) -> None:
        """Set the checks whose passing would show that another node is at fault."""
        for check, state in self._states.items():
            state.set_suspect(check in suspects)

    def is_suspect(self, check: Check) -> bool:
        """Return whether another node fails the check, so that this one may be a witness."""
        return self._states[check].is_suspect

    def list_results(self) -> tuple[CheckResult, ...]:
        """Return the results that others need to know. There are none while all is well."""
        results = (state.describe(check) for check, state in self._states.items())
        return tuple(result for result in results if result is not None)

    def _record_request(self, *, is_write: bool, has_failed: bool) -> None:
        if not is_write or has_failed:
            self._states[Check(STORE)].record_call(has_failed=has_failed)
        if is_write and (state := self._states.get(Check(STORE_WRITES))) is not None:
            state.record_call(has_failed=has_failed)

    async def _write_object(self, objects: ObjectStore) -> None:
        key = paths.spill(self._runtime.clock.now_ms() + PROBE_TTL_MS, self._runtime.random.token())
        await objects.put(key, b"probe")
        with suppress(StorageError):  # It expires.
            await objects.delete(key)


def _write_file(files: Files, directory: str, syncs: bool) -> None:
    """Write and remove a small file. Raises StorageError or DiskFullError. Blocking."""
    path = f"{directory}/{DISK_PROBE_NAME}"
    try:
        if not files.exists(directory):
            files.make_directory(directory)
        files.remove(path)
        file = files.create(path)
    except (FileExistsError, FileNotFoundError) as error:
        raise StorageError(f"cannot create {path}: {error}") from error
    try:
        file.append(b"probe")
        if syncs:
            file.sync()
    finally:
        file.close()
        files.remove(path)
