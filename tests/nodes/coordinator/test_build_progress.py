"""A build's progress moves within its segment, and is complete only once the index is committed."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest

from elanus.index.native import builder
from elanus.index.native.graph import KERNEL
from elanus.index.progress import BuildProgress
from elanus.index.registry import build, resolve
from elanus.model.requests import IndexRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, IndexStatus
from elanus.nodes.data import node
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client, rows


def test_describe_index_and_status_count_a_running_build(composed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    write_mappable = node.write_file

    async def scenario(world: World) -> None:
        may_write = asyncio.Event()

        async def write_later(*arguments: Any) -> Any:
            await may_write.wait()
            return await write_mappable(*arguments)

        async def progress() -> tuple[IndexStatus, int, int, list[float | None]]:
            await world.sleep(5)
            (index,) = await world.proxy.describe_index(IndexRequest(collection="c"))
            jobs = (await world.proxy.status_report()).jobs
            return index.state, index.indexed_rows, index.pending_rows, [job.progress for job in jobs]

        monkeypatch.setattr(node, "write_mappable", write_later)
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        await client.insert(rows(range(2000)))
        await client.flush()
        assert await progress() == (IndexStatus.IN_PROGRESS, 1000, 1000, [0.5])
        may_write.set()
        assert await progress() == (IndexStatus.FINISHED, 2000, 0, [])

    composed(scenario)


@pytest.mark.slow
def test_graph_build_reports_rising_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    KERNEL.wait()
    progress, shares, take_rows = BuildProgress(), list[float](), builder.run_insertion

    def observed(insertion: np.ndarray) -> None:
        shares.append(progress.share())
        take_rows(insertion)
        shares.append(progress.share())

    monkeypatch.setattr(builder, "run_insertion", observed)
    field = FieldSchema(101, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "8"})
    resolved = resolve({"index_type": "HNSW", "metric_type": "L2", "M": "8", "efConstruction": "16"}, field)
    progress.run(build, resolved, np.random.default_rng(1).random((5000, 8), np.float32), 1)
    assert shares == sorted(shares) and len(set(shares)) > 4
    assert shares[0] == 0 and 0.99 < shares[-1] <= 1
