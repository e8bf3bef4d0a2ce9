"""When thread pools are full, calls are rejected or retried, and no task or process dies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import numpy as np
import pytest

from elanus.base.errors import OverloadedError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.model.columns import Column
from elanus.model.wal_records import WriteRecord
from elanus.nodes.streaming import channel
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.follower import ChannelFollower
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.conformance.wal import PCHANNEL, confirmed, everything
from elanus.testing.fakes import virtual_time
from elanus.testing.fakes.virtual_time import InlineCompute
from elanus.testing.harness.standalone import World
from elanus.wal.local.log import FileLog
from elanus.wal.log import BY_REFERENCE_BYTES_MIN
from elanus.wal.object_store.log import ObjectLog
from elanus.wal.records import encode_record
from tests.nodes.node_calls import Client, refused, rows, run


class BusyCompute(InlineCompute):
    """Rejects every other disk call, starting with the first."""

    def __init__(self) -> None:
        super().__init__(0)
        self._has_refused = False

    async def run_io[T](self, function: Callable[..., T], *arguments: Any) -> T:
        self._has_refused = not self._has_refused
        if self._has_refused:
            raise OverloadedError("disk: too many calls wait")
        return await self.run(function, *arguments)


def test_write_is_rejected_when_pool_is_full_and_wal_stays_open(monkeypatch: pytest.MonkeyPatch) -> None:
    async def full(*_: object) -> None:
        raise OverloadedError("serving: too many calls wait")

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        opened = await world.process.meta.range("pchannel/")
        assert opened
        with monkeypatch.context() as patch:
            patch.setattr(channel, "run_or_offload", full)
            await refused(client.insert(rows([1])), OverloadedError)
        await client.insert(rows([2]))
        await world.sleep(5)
        assert await client.ids() == [2]
        assert await world.process.meta.range("pchannel/") == opened

    run(scenario)


def test_follower_retries_decoding_without_missing_records() -> None:
    async def main(runtime: Runtime) -> None:
        store = MemoryObjectStore()
        writer = await ObjectLog(runtime, store, merges_slots=False).open(PCHANNEL, 1, ORIGIN, confirmed)
        busy = replace(runtime, compute=BusyCompute())
        followed = Channel(busy, PCHANNEL, cast("Any", None), cast("Any", None), log_is_shared=True)
        following = ChannelFollower(
            busy, followed, ObjectLog(busy, store, merges_slots=False).follow(PCHANNEL, ORIGIN), lambda: None
        )
        following.start()
        applied: list[Position] = []
        apply = followed.apply
        followed.apply = lambda record, at, size: (applied.append(at), apply(record, at, size))[1]  # type: ignore
        for timestamp in range(5):
            record = WriteRecord("shard", timestamp, 0, None, None, Column(np.arange(10_000)), 0)
            await writer.append([encode_record(record)])
        await following.reach(Position(1, 4, 0))
        assert applied == [Position(1, number, 0) for number in range(5)]
        await following.stop()

    virtual_time.run(main)


def test_wal_can_be_reopened_after_pool_rejects_batch() -> None:
    async def main(runtime: Runtime) -> None:
        writer = await FileLog(runtime, "/wal").open(PCHANNEL, 1, ORIGIN, confirmed)
        await writer.append([b"first"])
        busy = BusyCompute()
        writer._compute = busy  # type: ignore
        await refused(writer.append([bytes(BY_REFERENCE_BYTES_MIN)]), StorageError)
        await refused(writer.append([b"third"]), StorageError)
        again = FileLog(runtime, "/wal")
        await again.open(PCHANNEL, 2, ORIGIN, confirmed)
        assert await everything(again) == [(Position(1, 0, 0), b"first")]

    virtual_time.run(main)
