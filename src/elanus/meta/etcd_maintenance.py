"""The upkeep of an etcd: which versions keep what they acknowledge, how large it is, and how much history it holds.

etcd keeps every change until it is told to forget it, and refuses all writes once its file reaches a quota. `History`
tells it to forget: whoever leads runs it, and several at once do no harm. Readers need history for as long as a list
takes, and for the time that a watch is cut off; one that comes later lists again.

Forgetting frees pages for the next changes and leaves the file as long as it was, so the file stays below a bound:
what lives, the changes of the stretch that is kept, and `HISTORY_BYTES_MAX`. Making the file shorter stops an etcd from
answering meanwhile; that is never needed to stay below the bound, and is left to the operator.
"""

from __future__ import annotations

import re
from collections import deque
from typing import Final, NamedTuple

from elanus.base.errors import Action, ElanusError, UnavailableError
from elanus.base.limits import MIB
from elanus.base.protobuf import content, contents, fields, integer, number
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, Pace
from elanus.base.telemetry.events import Events
from elanus.meta.etcd_client import Client, Options
from elanus.meta.etcd_wire import revision_of
from elanus.meta.store import CompactedError

COMPACT: Final = "/etcdserverpb.KV/Compact"
STATUS: Final = "/etcdserverpb.Maintenance/Status"
ANSWER_WITHIN_S: Final = 5.0

LOOK_S: Final = 10.0
CHANGES_MIN: Final = 1000
"""Fewer changes are not worth a compaction, which looks at every key."""
HISTORY_BYTES_MAX: Final = 64 * MIB
"""An etcd that holds more than this keeps only `HURRIED_S` of its history."""
HURRIED_S: Final = 30.0

FIRST_DURABLE: Final = ((3, 4, 21), (3, 5, 5))
"""An etcd before these acknowledges what it has not yet synced, and loses it with its machine. By minor version; every
later one is right."""


class UnsafeEtcdError(ElanusError):
    """This etcd can lose what it has acknowledged. Nothing was started."""

    code = 1001
    action = Action.UNSUPPORTED


def unsafe(version: str) -> str:
    """What is wrong with an etcd that does not sync before it acknowledges; empty for every other one. What is not
    etcd's way to name a version is taken: others speak its language, too."""
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    if found is None:
        return ""
    parts = tuple(int(part) for part in found.groups())
    first = next((first for first in FIRST_DURABLE if first[:2] >= parts[:2]), parts)
    if parts >= first:
        return ""
    return (
        f"etcd {version} acknowledges writes before they are on disk, and can lose them: take "
        f"{'.'.join(map(str, first))} or later, which opens the same data"
    )


def check_version(version: str) -> None:
    """UnsafeEtcdError for one that is unsafe."""
    if told := unsafe(version):
        raise UnsafeEtcdError(told)


class EtcdStatus(NamedTuple):
    """What one member says of itself. `size_bytes`: of its file; `used_bytes`: without pages that are free;
    `quota_bytes`: the size at which it refuses all writes, 0 where it does not tell (before 3.6)."""

    version: str
    revision: int
    size_bytes: int
    used_bytes: int
    quota_bytes: int
    alarms: tuple[str, ...]


class EtcdUpkeep:
    """A connection for these calls alone, as long as its context lasts."""

    def __init__(self, runtime: Runtime, options: Options) -> None:
        self._client = Client(runtime, options)

    async def __aenter__(self) -> EtcdUpkeep:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.close()

    async def status(self) -> EtcdStatus:
        """UnavailableError. StatusResponse: header 1, version 2, dbSize 3, errors 8, dbSizeInUse 9, dbSizeQuota 12."""
        reply = fields(await self._client.read(STATUS, b"", ANSWER_WITHIN_S))
        alarms = tuple(one.decode(errors="replace") for one in contents(reply, 8))
        version = content(reply, 2).decode(errors="replace")
        return EtcdStatus(version, revision_of(reply), number(reply, 3), number(reply, 9), number(reply, 12), alarms)

    async def compact(self, revision: int) -> None:
        """Forget all changes before this revision. CompactionRequest: revision 1."""
        try:
            await self._client.read(COMPACT, integer(1, revision), ANSWER_WITHIN_S)
        except CompactedError:
            return  # somebody else has seen to it


class History:
    """Keeps the changes of the last `kept_s` seconds, and forgets those before."""

    def __init__(self, kept_s: float) -> None:
        self._kept_s = kept_s
        self._seen: deque[tuple[float, int]] = deque()
        """When which revision was the newest, oldest first."""
        self._forgotten = 0

    async def look(self, upkeep: EtcdUpkeep, now_s: float) -> None:
        """Forget what is due. UnavailableError whatever is the matter with etcd: all else goes on without this."""
        try:
            revision = self.due(now_s, await upkeep.status())
            if revision:
                await upkeep.compact(revision)
        except ElanusError as error:
            raise UnavailableError(f"etcd's history is not compacted: {error.message}") from error

    def due(self, now_s: float, status: EtcdStatus) -> int:
        """The revision before which all can be forgotten now; 0: there is not enough to forget."""
        if self._seen and self._seen[-1][1] > status.revision:  # older data were put in place, or a member lags
            self._seen.clear()
            self._forgotten = 0
        self._seen.append((now_s, status.revision))
        kept_s = self._kept_s if status.used_bytes <= HISTORY_BYTES_MAX else min(self._kept_s, HURRIED_S)
        while len(self._seen) > 1 and self._seen[1][0] <= now_s - kept_s:
            self._seen.popleft()
        seen_s, revision = self._seen[0]
        if seen_s > now_s - kept_s or revision < self._forgotten + CHANGES_MIN:
            return 0
        self._forgotten = revision
        return revision


async def keep_history(runtime: Runtime, events: Events, upkeep: EtcdUpkeep, kept_s: float) -> None:
    """Look every `LOOK_S`, for ever."""
    history = History(kept_s)

    async def look() -> None:
        await history.look(upkeep, runtime.clock.monotonic_s())

    await Loop(runtime, "history of etcd", look, Pace(LOOK_S, LOOK_S, LOOK_S), events).run()
