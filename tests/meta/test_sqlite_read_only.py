"""Recovery of the metadata store in memory agrees with sqlite's own, whatever a crash left in its journal."""

from __future__ import annotations

import asyncio
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from elanus.base.errors import CorruptedError
from elanus.base.runtime.system import real_runtime
from elanus.meta.sqlite import load_sqlite, open_sqlite
from elanus.meta.store import Put


@pytest.mark.parametrize("seed", range(3))
def test_recovery_in_memory_equals_sqlites(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)

    async def outcome(opening: Any) -> object:
        try:
            store = await opening
        except CorruptedError:
            return "corrupted"
        snapshot = await store.snapshot("")
        await store.close()
        return snapshot

    async def main() -> list[object]:
        runtime, outcomes = real_runtime(lambda name, error: None), []
        store = await open_sqlite(runtime, f"{tmp_path}/live/meta.db")
        for _ in range(12):
            await store.transact((), [Put(f"key/{rng.randrange(8)}", rng.randbytes(rng.choice((10, 9000))))])
        journal = (tmp_path / "live" / "meta.db-wal").read_bytes()
        flipped = [bytearray(journal), bytearray(journal)]
        flipped[0][-100] ^= 1
        flipped[1][len(journal) // 2 | 64] ^= 1
        for number, content in enumerate(
            [journal, *flipped, *(journal[: rng.randrange(len(journal))] for _ in range(4))]
        ):
            copy = shutil.copytree(tmp_path / "live", tmp_path / str(number))
            (copy / "meta.db-wal").write_bytes(content)
            outcomes.append(await outcome(load_sqlite(runtime, f"{copy}/meta.db")))
            assert (copy / "meta.db-wal").read_bytes() == content
            assert outcomes[-1] == await outcome(open_sqlite(runtime, f"{copy}/meta.db"))
        await store.close()
        runtime.close()
        return outcomes

    whole, torn, damaged, *_ = asyncio.run(main())
    assert damaged == "corrupted" and len({repr(whole), repr(torn), damaged}) == 3
