"""A slot that is missing from the object-store WAL is not taken for its end."""

from __future__ import annotations

import pytest

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.fakes.virtual_time import run
from elanus.wal.append.pipelined import SLOT_BYTES, SLOTS_EAGER, SLOTS_IN_FLIGHT_MAX
from elanus.wal.object_store.log import ObjectLog


async def confirmed() -> None: ...


@pytest.mark.parametrize(("size_bytes", "in_flight"), [(1, SLOTS_EAGER), (SLOT_BYTES, SLOTS_IN_FLIGHT_MAX)])
def test_open_accepts_only_a_hole_that_a_crash_can_leave(size_bytes: int, in_flight: int) -> None:
    async def main(runtime: Runtime) -> None:
        store = MemoryObjectStore()
        writer = await ObjectLog(runtime, store, merges_slots=False).open("p", 1, ORIGIN, confirmed)
        for _ in range(in_flight + 2):
            last = await writer.append([bytes(size_bytes)])
        await store.delete(paths.log_slot("p", 1, 1))
        keys = await store.list("")
        with pytest.raises(CorruptedError, match="is missing"):
            await ObjectLog(runtime, store, merges_slots=False).open("p", 2, ORIGIN, confirmed)
        assert await store.list("") == keys
        await store.delete(paths.log_slot("p", 1, last.sequence))
        assert (await ObjectLog(runtime, store, merges_slots=False).open("p", 3, ORIGIN, confirmed)).end.sequence == 0
        await store.delete(paths.log_slot("p", 1, 1))  # now the fence that leads to term 3
        with pytest.raises(CorruptedError, match="is missing"):
            await ObjectLog(runtime, store, merges_slots=False).open("p", 4, ORIGIN, confirmed)

    run(main)
