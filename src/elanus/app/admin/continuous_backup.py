"""`elanus backup --every`: takes a backup point at an interval, and prunes the old ones.

A round that fails is reported and repeated. It leaves no files pinned on the server, so an unreachable location does
not make the server's disk grow.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from elanus.app.admin.backup import BackupReport, BackupWriter, OtherStoreError
from elanus.app.admin.backup_coverage import Retention
from elanus.app.admin.backup_location import BackupLocation
from elanus.app.admin.store_migration import PrintLine
from elanus.base.errors import Action, ElanusError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.errors import CallerError
from elanus.nodes.protocols.backup import Backups
from elanus.objects.remote import StoreRefusesError
from elanus.objects.store import ObjectStore

PRUNE_EVERY_S: Final = 3600.0
RETRY_S_MAX: Final = 30.0
PAUSE_PER_CAPTURE: Final = 4
"""The least pause after a round, as a multiple of the time that the server took to flush for it."""
VERIFIED_BYTES_PER_S: Final = MIB // 2
"""The rate at which files of earlier rounds are read again, unless the store is idle."""
IDLE_ROUNDS_MAX: Final = 120
IDLE_S_MAX: Final = 6 * 3600.0
"""After so many rounds or so long without a change, a full round looks for missing and damaged files."""
THOROUGH_EVERY_ROUNDS: Final = 10
"""See `BackupWriter.extend_if_idle`."""


@dataclass(frozen=True, kw_only=True)
class BackupSchedule:
    """How often to back up, and what to keep (None: everything)."""

    interval_s: float
    retention: Retention | None = None

    @property
    def prune_every_s(self) -> float:
        """Hourly, or so often that the location holds at most twice what the retention asks for."""
        retention = self.retention or Retention()
        return min(PRUNE_EVERY_S, max(retention.period_ms / 1000, retention.count * self.interval_s))


class ContinuousBackup:
    """Backs one store up to one location, round after round."""

    def __init__(
        self,
        runtime: Runtime,
        server: Backups,
        open_store: Callable[[], Awaitable[ObjectStore]],
        schedule: BackupSchedule,
        *,
        on_backup: Callable[[BackupReport], object],
        print_line: PrintLine,
    ) -> None:
        self._runtime = runtime
        self._server = server
        self._open_store = open_store
        self._schedule = schedule
        self._on_backup = on_backup
        self._print_line = print_line
        self._writer: BackupWriter | None = None
        self._cluster_id = ""
        """Of the store that was backed up; empty until a round succeeds."""
        self._pruned_s = -inf
        self._idle_rounds = 0
        """Since the last full round."""

    async def run(self) -> None:
        """Run until cancelled. Raises OtherStoreError, or a mistake in the arguments that the first round finds."""
        clock, interval_s = self._runtime.clock, self._schedule.interval_s
        captures_s = deque([0.0], maxlen=2)  # One slow capture may have waited for a restart, so the shorter counts.
        while True:
            began_s = clock.monotonic_s()
            try:
                captures_s.append((await self._run_round()).capture_s)
            except (ElanusError, OSError) as error:
                if isinstance(error, OtherStoreError) or (not self._cluster_id and _is_misconfiguration(error)):
                    raise
                self._print_line(f"this round failed, and is repeated: {error}")
                self._writer = None
                await clock.sleep(min(interval_s, RETRY_S_MAX))
                continue
            left_s = interval_s - (clock.monotonic_s() - began_s)
            await clock.sleep(max(left_s, PAUSE_PER_CAPTURE * min(captures_s)))

    async def _run_round(self) -> BackupReport:
        schedule = self._schedule
        writer = self._writer = self._writer or await self._open_writer()
        self._idle_rounds += 1
        report = None
        if self._idle_rounds < min(IDLE_ROUNDS_MAX, IDLE_S_MAX / schedule.interval_s):
            report = await writer.extend_if_idle(is_thorough=self._idle_rounds % THOROUGH_EVERY_ROUNDS == 0)
        if report is None:
            self._idle_rounds = 0
            report = await writer.back_up(verified_bytes=VERIFIED_BYTES_PER_S * schedule.interval_s)
        self._cluster_id = report.backup.moment.cluster_id
        self._on_backup(report)
        now_s = self._runtime.clock.monotonic_s()
        prune_every_s = PRUNE_EVERY_S if self._idle_rounds else schedule.prune_every_s
        if schedule.retention is not None and now_s >= self._pruned_s + prune_every_s:
            self._pruned_s = now_s
            try:
                await writer.location.prune(self._cluster_id, schedule.retention, self._runtime.random.token())
            except ElanusError as error:
                self._print_line(f"old backups were not deleted: {error.message}")
        return report

    async def _open_writer(self) -> BackupWriter:
        """Open the location. This is repeated after a failure, because a directory then refuses all writes."""
        location = BackupLocation(await self._open_store())
        cluster_id = self._cluster_id
        if not cluster_id:
            # A supervisor restarts this command, so the location must say which store it follows.
            backups = await location.summaries(self._print_line)
            cluster_id = next((backup.cluster_id for backup in reversed(backups) if backup.cluster_id), "")
        return BackupWriter(
            self._runtime,
            self._server,
            location,
            self._print_line,
            cluster_id=cluster_id,
            interval_s=self._schedule.interval_s,
        )


def _is_misconfiguration(error: Exception) -> bool:
    if isinstance(error, StoreRefusesError | CallerError):
        return True
    return isinstance(error, ElanusError) and error.action in (Action.FIX_REQUEST, Action.UNSUPPORTED)
