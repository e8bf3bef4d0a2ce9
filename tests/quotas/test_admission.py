"""Rate limits apply to a collection however it is named, and nonexistent names are not retained."""

from __future__ import annotations

import asyncio
import tracemalloc
from types import SimpleNamespace
from typing import Any

import pytest

from elanus.model.errors import CollectionNotFoundError
from elanus.model.requests import CompactRequest, QueryRequest
from elanus.nodes.protocols.contracts import WHOLE_LIMIT
from elanus.nodes.proxy.admission import CallAdmission
from elanus.quotas.errors import RateLimitError
from elanus.quotas.rates import Quota, QuotaLevel, QuotaLimits


class Cache:
    """A cache with one collection: `books` in the database `shop`, with id 5."""

    entry = SimpleNamespace(
        name="books",
        denied=(),
        partitions={"_default": 6},
        view=SimpleNamespace(description=SimpleNamespace(database="shop", properties={}, full_partition_ids=())),
    )

    def peek(self, request: Any) -> Any:
        is_known = request.collection_id == 5 or (request.database, request.collection) == ("shop", "books")
        return self.entry if is_known else None

    async def try_fetch(self, request: Any) -> Any:
        raise CollectionNotFoundError(request.database, request.collection)


def admission(quota: Quota, level: QuotaLevel, rate: float) -> CallAdmission:
    anything: Any = SimpleNamespace(monotonic_s=lambda: 0.0)
    cache: Any = Cache()
    made = CallAdmission(anything, cache, QuotaLimits({quota: {level: rate}}), None)
    made.part = WHOLE_LIMIT
    return made


def test_collection_named_by_id_uses_its_own_database_limit() -> None:
    async def main() -> None:
        limited = admission(Quota.COMPACTION, QuotaLevel.DATABASE, 1.0)
        await limited.admit(Quota.COMPACTION, CompactRequest(database="shop", collection="books"))
        with pytest.raises(RateLimitError):
            await limited.admit(Quota.COMPACTION, CompactRequest(database="another", collection_id=5))

    asyncio.run(main())


def test_nonexistent_names_use_no_memory() -> None:
    async def main(limited: CallAdmission) -> None:
        for number in range(20):
            name = f"{number}".zfill(1_000_000)
            for request in (
                QueryRequest(database="shop", collection="books", partitions=(name,)),
                QueryRequest(database=name, collection="books"),
            ):
                await limited.admit(Quota.QUERY, request)

    for level in (QuotaLevel.DATABASE, QuotaLevel.PARTITION):
        limited = admission(Quota.QUERY, level, 1000.0)
        tracemalloc.start()
        asyncio.run(main(limited))
        left_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert left_bytes < 1_000_000, level
