"""Finds the channels of a stopped cluster that its broker would not let the next start open."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from elanus.app.admin.check import Problem, ProblemKind, StoppedStore
from elanus.app.admin.store_migration import PrintLine, channel_names, covered_positions
from elanus.app.config.store_urls import open_log
from elanus.base.errors import CorruptedError, ElanusError
from elanus.meta.catalog import fetch, fetch_channel
from elanus.meta.records import LOG, LogRecord
from elanus.meta.store import MetaStore
from elanus.model.channel import ORIGIN, pchannel_of
from elanus.wal.log import SharedLog
from elanus.wal.mq.client import UnsafeTopicError
from elanus.wal.mq.log import BrokerLog
from elanus.wal.mq.truncations import read_truncation


async def check_broker_wal(
    store: StoppedStore, meta: MetaStore, environment: Mapping[str, str], print_line: PrintLine
) -> list[Problem]:
    """Return the problems of the WAL that the meta store names, if it is on a broker.

    A broker that cannot be reached is only mentioned, since the files can be repaired without it.
    """
    stored = await fetch(meta, LogRecord, LOG)
    if stored is None:
        return []

    @cache
    def connect(url: str) -> SharedLog:
        return open_log(store.runtime, url, store.objects, environment, merges_slots=False)

    problems = []
    try:
        for name in await channel_names(meta):
            log = connect(stored.record.elsewhere.get(name, stored.record.url))
            if not isinstance(log, BrokerLog):
                continue
            has_truncation = await read_truncation(store.objects, name) is not None
            if fault := await find_open_fault(meta, log, name, has_truncation=has_truncation):
                problems.append(Problem(ProblemKind.WAL, name, f"{name} cannot be opened: {fault}", channel=name))
    except ElanusError as error:
        print_line(f"the WAL was not examined in full: {error.message}")
    return problems


async def find_open_fault(meta: MetaStore, log: BrokerLog, pchannel: str, *, has_truncation: bool = True) -> str:
    """Return why the next owner would refuse a channel's topic; empty if it would not. Raises StorageError."""
    records = await fetch_channel(meta, pchannel)
    assert records is not None
    start = records.replay_from.record.position
    try:
        extent = await log.survey(pchannel).read(lambda *_: None, is_in_use=start != ORIGIN)
    except (CorruptedError, UnsafeTopicError) as error:
        return error.message
    covered = await covered_positions(meta)
    flushed = max((position for name, position in covered.items() if pchannel_of(name) == pchannel), default=ORIGIN)
    return extent.find_gap(start) or (extent.find_short_end(flushed) if has_truncation and flushed > start else "")
