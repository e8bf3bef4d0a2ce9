"""A prefork process pool: runs several processes as one server, and restarts those that exit.

The parent imports everything and then only waits. The children are forked from it, so they share the loaded memory, and
can be forked again at any time because the parent never runs a thread or an event loop. Linux kills them when the
parent exits for any reason, which releases what they hold.

One child starts first, and the others only once it serves, so that a startup error is reported once. A child that exits
is restarted with exponential backoff. If one fails while no other is running, it has reported why, and the whole pool
exits. The same holds whenever the first child exits by itself, if the others depend on it.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NoReturn

from elanus.app.exit_codes import ERROR_PREFIX, EXIT_CUT, EXIT_FAILED, leave
from elanus.app.server.serve import SAME_SIGNAL_S
from elanus.base.process.memory_usage import ProcessTable
from elanus.base.process.parent_death import end_with_parent
from elanus.base.runtime.backoff import restart_delay_s
from elanus.index.scan.faiss_kernels import library
from elanus.wire.proto.messages import messages

PIPE_BYTES: Final = 4096
"""The size of an atomic pipe write or read."""
HANDLED: Final = tuple(one for one in signal.Signals if one.name in ("SIGTERM", "SIGINT", "SIGCHLD"))
"""By name, so that the module also imports where there is no SIGCHLD."""
SHARING_INTERVAL_S_MIN: Final = 1.0
SHARING_CPU_SHARE_MAX: Final = 0.005
"""The share of a core with which the parent measures the memory that its settled processes share."""


@dataclass(slots=True)
class SupervisedProcess:
    """A supervised process that runs `begin`. If `pid` is 0, it is not running and starts at `due_s`."""

    name: str
    begin: Callable[[], NoReturn]
    pid: int = 0
    started_s: float = 0.0
    due_s: float = 0.0
    pause_s: float = 0.0

    def signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is running."""
        if self.pid:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


class ProcessPool:
    """The parent process, which forks, monitors and stops the children."""

    def __init__(
        self,
        others: Callable[[bytes], list[SupervisedProcess]],
        *,
        need_first: bool = False,
        ends_with_input: bool = False,
    ) -> None:
        """`others` creates the remaining processes from the first one's announcement.

        `need_first`: they depend on the first, and stop and restart with it. `ends_with_input`: stop when standard
        input is closed.
        """
        self._others = others
        self._need_first = need_first
        self._ends_with_input = ends_with_input
        self._processes: list[SupervisedProcess] = []
        self._table = ProcessTable()
        self._sharing_due_s = 0.0
        self._reading, self._writing = os.pipe()
        os.set_blocking(self._reading, False)
        self._stopped_s = 0.0
        """When shutdown was requested, or 0."""
        self._code = 0

    def announce_ready(self, what: bytes) -> None:
        """Announce, from a child, that it is serving. `what` tells the others how to reach it."""
        os.write(self._writing, what)

    def run(self, first: SupervisedProcess) -> NoReturn:
        """Supervise the processes until shutdown, then exit with the resulting code."""
        self._processes = [first]
        woken, waking = os.pipe()
        os.set_blocking(waking, False)
        os.set_blocking(woken, False)
        signal.set_wakeup_fd(waking, warn_on_full_buffer=False)
        for number in HANDLED:
            signal.signal(number, self._on_stop_signal if number != signal.SIGCHLD else lambda *_: None)
        # Preload what every child would load at startup.
        library()
        messages()
        gc.collect()
        gc.freeze()
        received = [woken, self._reading, *([sys.stdin.fileno()] if self._ends_with_input else [])]
        while self._are_there() or not self._stopped_s:
            self._start_due()
            self._update_table()
            ready, _, _ = select.select(received, [], [], self._until_due_s())
            if woken in ready:
                os.read(woken, PIPE_BYTES)
            self._reap()
            if self._reading in ready:
                self._bring_others()
            for ready_fd in set(ready) - {woken, self._reading}:
                if not os.read(ready_fd, PIPE_BYTES):
                    received.remove(ready_fd)
                    self._stop()
        leave(self._code)

    def _are_there(self) -> bool:
        return any(process.pid for process in self._processes)

    def _update_table(self) -> None:
        earlier_pids = self._table.pids()
        self._table.publish([process.pid for process in self._processes])
        if not self._stopped_s and (self._table.pids() != earlier_pids or time.monotonic() >= self._sharing_due_s):
            began_cpu_s = time.thread_time()
            self._table.measure_sharing()
            pause_s = (time.thread_time() - began_cpu_s) / SHARING_CPU_SHARE_MAX
            # A new process soon copies many of the pages that it shares at first.
            youngest_age_s = time.monotonic() - max(process.started_s for process in self._processes)
            self._sharing_due_s = time.monotonic() + max(min(pause_s, youngest_age_s), SHARING_INTERVAL_S_MIN)

    # --- starting ---------------------------------------------------------------------------------------------------
    def _start_due(self) -> None:
        now_s = time.monotonic()
        for process in self._processes:
            # Block signals, so that a handler sees either no child or a recorded one, and never runs in the child.
            signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
            if not process.pid and process.due_s <= now_s and not self._stopped_s:
                process.started_s = now_s
                process.pid = self._fork(process.begin)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDLED)

    def _until_due_s(self) -> float | None:
        due_s = [process.due_s for process in self._processes if not process.pid]
        return None if self._stopped_s else max(0.0, min([self._sharing_due_s, *due_s]) - time.monotonic())

    def _fork(self, begin: Callable[[], NoReturn]) -> int:
        parent_pid, tie = os.getpid(), end_with_parent(signal.SIGKILL)
        sys.stdout.flush()
        pid = os.fork()
        if pid:
            return pid
        try:
            ProcessTable.joined = self._table
            os.setsid()
            tie()
            signal.set_wakeup_fd(-1)
            for number in HANDLED:
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDLED)
            if os.getppid() == parent_pid:
                begin()
        finally:
            if error := sys.exception():
                sys.excepthook(type(error), error, error.__traceback__)
            os._exit(EXIT_FAILED)

    def _bring_others(self) -> None:
        with suppress(BlockingIOError):  # The child has exited meanwhile.
            payload = os.read(self._reading, PIPE_BYTES)
            if len(self._processes) == 1:
                self._processes += self._others(payload)

    # --- shutdown ---------------------------------------------------------------------------------------------------
    def _on_stop_signal(self, _number: int, _frame: object) -> None:
        """Stop gracefully on the first signal, and kill all children on a second."""
        if not self._stopped_s:
            self._stop()
        elif time.monotonic() - self._stopped_s > SAME_SIGNAL_S:
            for process in self._processes:
                process.signal(signal.SIGKILL)
            leave(EXIT_CUT)

    def _stop(self) -> None:
        """Send SIGTERM to all children, once."""
        if not self._stopped_s:
            self._stopped_s = time.monotonic()
            for process in self._processes:
                process.signal(signal.SIGTERM)

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if not pid:
                return
            for process in [one for one in self._processes if one.pid == pid]:
                self._on_exit(process, os.waitstatus_to_exitcode(status))

    def _on_exit(self, process: SupervisedProcess, code: int) -> None:
        now_s = time.monotonic()
        process.pause_s = restart_delay_s(process.pause_s, now_s - process.started_s)
        process.pid, process.due_s = 0, now_s + process.pause_s
        is_first = process is self._processes[0]
        if is_first and self._need_first:
            self._end_others()
        if self._stopped_s:
            if is_first or not self._need_first:
                # SIGTERM itself kills only a child that has not started yet.
                self._code = max(self._code, code if code >= 0 or code == -signal.SIGTERM else EXIT_CUT)
            return
        has_reported_cause = code > 0 or (code == 0 and self._need_first)
        if has_reported_cause and not self._are_there():
            leave(code)
        how = f"was ended by signal {-code}" if code < 0 else f"ended with code {code}"
        sys.stderr.write(f"{ERROR_PREFIX}process {process.name} {how}; starting it again in {process.pause_s:g} s\n")

    def _end_others(self) -> None:
        """Kill the dependent processes immediately, since what they serve may now be stale."""
        others = [one for one in self._processes[1:] if one.pid]
        del self._processes[1:]
        for process in others:
            process.signal(signal.SIGKILL)
        for process in others:
            with suppress(ChildProcessError):
                os.waitpid(process.pid, 0)
        with suppress(BlockingIOError):
            os.read(self._reading, PIPE_BYTES)  # discard the first process's stale address
