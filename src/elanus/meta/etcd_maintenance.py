"""etcd maintenance: version safety checks, size reporting and history compaction.

etcd retains every revision until it is compacted, and rejects all writes once its database file reaches a quota.
`HistoryCompactor` compacts it. The leading coordinator runs it, and concurrent runs are harmless. Readers need history
for the duration of a paginated list or of a watch's disconnection; a reader that falls further behind lists again.

Compaction frees pages for reuse but does not shrink the file. So the file stays below the sum of the live data, the
retained history and `HISTORY_BYTES_MAX`. Defragmentation shrinks the file but blocks the member meanwhile. It is never
needed to stay below that bound and is left to the operator.
"""

from __future__ import annotations

import re
from collections import deque
from typing import Final, NamedTuple

from elanus.base.errors import Action, ElanusError, UnavailableError
from elanus.base.limits import MIB
from elanus.base.protobuf import content, contents, fields, integer, number
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.meta.etcd_client import Client, Options
from elanus.meta.etcd_wire import revision_of
from elanus.meta.store import CompactedError

COMPACT: Final = "/etcdserverpb.KV/Compact"
STATUS: Final = "/etcdserverpb.Maintenance/Status"
RESPONSE_WITHIN_S: Final = 5.0

CHECK_INTERVAL_S: Final = 10.0
CHANGES_MIN: Final = 1000
"""Fewer revisions are not worth a compaction, which scans every key."""
HISTORY_BYTES_MAX: Final = 64 * MIB
"""If etcd uses more space than this, only `REDUCED_RETENTION_S` of history is retained."""
REDUCED_RETENTION_S: Final = 30.0

FIRST_DURABLE: Final = ((3, 4, 21), (3, 5, 5))
"""The first safe patch release of each minor version.

Earlier releases acknowledge writes before syncing them and can lose them in a machine crash. All later minor versions
are safe.
"""


class UnsafeEtcdError(ElanusError):
    """This etcd version can lose acknowledged writes. Nothing was started."""

    code = 1001
    action = Action.UNSUPPORTED


def unsafe_version_message(version: str) -> str:
    """Return an error message if this etcd version acknowledges writes before syncing them, else "".

    Unrecognized version strings are accepted, because other servers implement the etcd API too.
    """
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    if found is None:
        return ""
    parts = tuple(int(part) for part in found.groups())
    first = next((first for first in FIRST_DURABLE if first[:2] >= parts[:2]), parts)
    if parts >= first:
        return ""
    return (
        f"etcd {version} acknowledges writes before they are on disk, and can lose them: upgrade to "
        f"{'.'.join(map(str, first))} or later, which opens the same data"
    )


def check_version(version: str) -> None:
    """Raise UnsafeEtcdError if this version can lose acknowledged writes."""
    if message := unsafe_version_message(version):
        raise UnsafeEtcdError(message)


class EtcdStatus(NamedTuple):
    """The status of one etcd member.

    `size_bytes` is the size of its database file, and `used_bytes` excludes free pages. `quota_bytes` is the size at
    which it rejects all writes, or 0 if it does not report one (before 3.6).
    """

    version: str
    revision: int
    size_bytes: int
    used_bytes: int
    quota_bytes: int
    alarms: tuple[str, ...]


class EtcdMaintenanceClient:
    """A dedicated etcd connection for maintenance calls. Use it as an async context manager."""

    def __init__(self, runtime: Runtime, options: Options) -> None:
        self._client = Client(runtime, options)

    async def __aenter__(self) -> EtcdMaintenanceClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.close()

    async def status(self) -> EtcdStatus:
        """Return the member's status. Raises UnavailableError if etcd does not respond.

        StatusResponse: header 1, version 2, dbSize 3, errors 8, dbSizeInUse 9, dbSizeQuota 12.
        """
        reply = fields(await self._client.read(STATUS, b"", RESPONSE_WITHIN_S))
        alarms = tuple(one.decode(errors="replace") for one in contents(reply, 8))
        version = content(reply, 2).decode(errors="replace")
        return EtcdStatus(version, revision_of(reply), number(reply, 3), number(reply, 9), number(reply, 12), alarms)

    async def compact(self, revision: int) -> None:
        """Discard the history before this revision. CompactionRequest: revision 1."""
        try:
            await self._client.read(COMPACT, integer(1, revision), RESPONSE_WITHIN_S)
        except CompactedError:
            return  # already compacted by another client


class HistoryCompactor:
    """Compacts etcd's history, retaining the last `retention_s` seconds."""

    def __init__(self, retention_s: float) -> None:
        self._retention_s = retention_s
        self._seen: deque[tuple[float, int]] = deque()
        """Samples of (time, current revision), oldest first."""
        self._forgotten = 0

    async def compact_if_due(self, upkeep: EtcdMaintenanceClient, now_s: float) -> None:
        """Compact if it is due. Any failure raises UnavailableError, because the cluster can run without this."""
        try:
            revision = self.due(now_s, await upkeep.status())
            if revision:
                await upkeep.compact(revision)
        except ElanusError as error:
            raise UnavailableError(f"etcd's history is not compacted: {error.message}") from error

    def due(self, now_s: float, status: EtcdStatus) -> int:
        """Return the revision to compact to, or 0 if there is too little to discard."""
        if self._seen and self._seen[-1][1] > status.revision:  # etcd was restored, or this member lags
            self._seen.clear()
            self._forgotten = 0
        self._seen.append((now_s, status.revision))
        retention_s = (
            self._retention_s if status.used_bytes <= HISTORY_BYTES_MAX else min(self._retention_s, REDUCED_RETENTION_S)
        )
        while len(self._seen) > 1 and self._seen[1][0] <= now_s - retention_s:
            self._seen.popleft()
        seen_s, revision = self._seen[0]
        if seen_s > now_s - retention_s or revision < self._forgotten + CHANGES_MIN:
            return 0
        self._forgotten = revision
        return revision


async def compact_history_periodically(
    runtime: Runtime, events: Events, upkeep: EtcdMaintenanceClient, retention_s: float
) -> None:
    """Compact etcd's history as needed, checking every `CHECK_INTERVAL_S` until cancelled."""
    history = HistoryCompactor(retention_s)

    async def look() -> None:
        await history.compact_if_due(upkeep, runtime.clock.monotonic_s())

    await Loop(
        runtime, "history of etcd", look, LoopSchedule(CHECK_INTERVAL_S, CHECK_INTERVAL_S, CHECK_INTERVAL_S), events
    ).run()
