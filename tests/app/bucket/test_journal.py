"""The claims and the metadata journal of a store in a bucket."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

from elanus.app.bucket import journal
from elanus.app.bucket.journal import load_metadata
from elanus.app.bucket.stores import take_over
from elanus.app.server.cluster_id import ForeignStoreError, check_not_standalone
from elanus.base.errors import CorruptedError, ElanusError, ReplacedError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.records import ELECTION, NewerFormatError, owner_key
from elanus.meta.store import MetaStore
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content
from elanus.testing.conformance.meta import keys, put
from elanus.testing.fakes.memory_meta import open_memory
from elanus.testing.fakes.virtual_time import run


class ErraticBucket(MemoryObjectStore):
    """A bucket in which some requests take far longer than the others."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._rng = random.Random(seed)

    async def _travel(self) -> None:
        await asyncio.sleep(self._rng.choice((0.001, 0.001, 0.001, 0.05)))

    async def put(self, key: str, data: Content) -> None:
        await asyncio.sleep(0.002)
        await super().put(key, data)

    async def get(self, key: str) -> bytes:
        await self._travel()
        return await super().get(key)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(8))
def test_readers_and_successors_of_a_busy_writer_lose_nothing(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "CHECKPOINT_RECORDS", 4)
    acknowledged: set[str] = set()

    async def write(meta: MetaStore, term: int) -> None:
        with suppress(ElanusError):
            for number in range(60):
                await put(meta, f"{term}/{number}", b"")
                acknowledged.add(f"{term}/{number}")

    async def scenario(runtime: Runtime) -> None:
        bucket, writers = ErraticBucket(seed), []
        for term in range(1, 7):
            stores = await take_over(runtime, bucket)
            await asyncio.gather(*writers)
            assert stores.claim.term == term and acknowledged <= set(await keys(stores.meta))
            writers.append(asyncio.create_task(write(stores.meta, term)))
            await asyncio.sleep(0.02)
            if term % 2:
                before = set(acknowledged)
                with suppress(UnavailableError):
                    assert before <= set(await keys(await load_metadata(runtime, bucket)))
        await asyncio.gather(*writers)
        assert len(acknowledged) > 100

    run(scenario)


def test_replaced_server_commits_proves_and_deletes_nothing() -> None:
    async def scenario(runtime: Runtime) -> None:
        bucket = MemoryObjectStore()
        notices: list[ReplacedError] = []
        first = await take_over(runtime, bucket, notices.append)
        await put(first.meta, "kept", b"")
        await put(first.meta, "leased", b"", await first.meta.grant(60))
        second = await take_over(runtime, bucket)
        await second.objects.put("collection/1/file", b"")
        for call in (
            first.objects.delete("collection/1/file"),
            first.meta.get(ELECTION),
            first.meta.get(owner_key("elanus-dml_0")),
            first.meta.transact((), ()),
            put(first.meta, "late", b""),
        ):
            with pytest.raises(ElanusError):
                await call
        assert len(notices) == 1 and await bucket.stat("collection/1/file")
        assert await keys(await load_metadata(runtime, bucket)) == ["kept"]

    run(scenario)


def test_large_catalog_is_checkpointed_once_its_journal_is_quiet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "CHECKPOINT_RECORDS", 4)
    monkeypatch.setattr(journal, "CHECKPOINT_ITEMS_PER_RECORD", 1)

    async def scenario(runtime: Runtime) -> None:
        bucket = MemoryObjectStore()
        meta = (await take_over(runtime, bucket)).meta
        for number in range(50):
            await put(meta, f"key{number}", b"")
            await asyncio.sleep(journal.QUIET_S / 4)
        assert len(await bucket.list("")) > 20
        await asyncio.sleep(2 * journal.QUIET_S)
        assert len(await bucket.list("")) < 10
        assert await (await take_over(runtime, bucket)).meta.range("") == await meta.range("")

    run(scenario)


def test_journal_stays_short() -> None:
    async def scenario(runtime: Runtime) -> None:
        bucket = MemoryObjectStore()
        meta = (await take_over(runtime, bucket)).meta
        for number in range(5 * journal.CHECKPOINT_RECORDS + 50):
            await put(meta, "key", b"%d" % number)
        assert len(await bucket.list("")) < journal.CHECKPOINT_RECORDS
        assert await (await take_over(runtime, bucket)).meta.range("") == await meta.range("")

    run(scenario)


@pytest.mark.parametrize("is_missing", [True, False])
@pytest.mark.parametrize("prefix", [paths.METADATA_CHECKPOINTS_PREFIX, paths.log_prefix(paths.METADATA_CHANNEL, 1)])
def test_damaged_metadata_is_not_taken_for_less(prefix: str, is_missing: bool) -> None:
    async def scenario(runtime: Runtime) -> None:
        bucket = MemoryObjectStore()
        meta = (await take_over(runtime, bucket)).meta
        for number in range(journal.CHECKPOINT_RECORDS + 20):
            await put(meta, f"{number}", b"")
        stored_keys = await bucket.list(prefix)
        key = stored_keys[len(stored_keys) // 2]
        data = await bucket.get(key)
        await bucket.delete(key)
        if not is_missing:
            await bucket.put(key, data[:-9])
        for open_store in (load_metadata, take_over):
            with pytest.raises(CorruptedError):
                await open_store(runtime, bucket)

    run(scenario)


@pytest.mark.parametrize(
    ("key", "error"),
    [
        *((key, ForeignStoreError) for key in (paths.CLUSTER, paths.TRANSFER, "collection/1/x", "wal/marks.json")),
        (paths.server_claim(1), NewerFormatError),
    ],
)
def test_prefix_with_another_use_is_left_alone(key: str, error: type[ElanusError]) -> None:
    async def scenario(runtime: Runtime) -> None:
        bucket = MemoryObjectStore()
        await bucket.put(key, b'{"format": 2, "token": ""}')
        with pytest.raises(error):
            await take_over(runtime, bucket)
        assert await bucket.list("") == [key]

    run(scenario)


def test_new_cluster_refuses_a_servers_prefix() -> None:
    async def scenario(runtime: Runtime) -> None:
        bucket = MemoryObjectStore()
        await take_over(runtime, bucket)
        with pytest.raises(ForeignStoreError, match="elanus promote"):
            await check_not_standalone(open_memory(runtime), bucket)

    run(scenario)
