"""After a restart, no search verifies a whole graph or all vectors: the background does, and reports their damage."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.base.errors import QuarantinedError
from elanus.index.graphs import cold_graph
from elanus.index.native.graph import KERNEL, KernelSearch
from elanus.model.requests import CollectionRequest
from elanus.model.segment import SegmentEntry
from elanus.nodes.proxy.explain import advice
from elanus.nodes.query import warmup
from elanus.objects import block_checksums, checksums
from elanus.testing.harness.standalone import World, play
from tests.containment.stores import disk_of, path_of
from tests.nodes.node_calls import FIELDS, Client, refused
from tests.nodes.reads.test_explain import search

pytestmark = pytest.mark.slow

ROWS, DIMENSION = 4000, 256
_rng = np.random.default_rng(3)
VECTORS = (_rng.standard_normal((ROWS, 8)) @ _rng.standard_normal((8, DIMENSION))).astype(np.float32)


class Meter:
    """Counts the bytes that are checksummed, and the searches of the graph kernel."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.verified_bytes = self.walks = 0
        crc32, run = checksums.crc32, KernelSearch.run

        def counted_crc32(data: Any, *state: int) -> int:
            self.verified_bytes += len(data)
            return crc32(data, *state)

        def counted_run(search: KernelSearch, queries: np.ndarray) -> Any:
            self.walks += 1
            return run(search, queries)

        monkeypatch.setattr(checksums, "crc32", counted_crc32)
        monkeypatch.setattr(block_checksums, "crc32", counted_crc32)
        monkeypatch.setattr(KernelSearch, "run", counted_run)


@pytest.fixture(autouse=True)
def _all_graphs_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()
    monkeypatch.setattr(warmup, "DEFERRED_BYTES_MIN", 0)
    monkeypatch.setattr(cold_graph, "VECTOR_BYTES_MIN", 0)


async def indexed(world: World) -> Client:
    client = Client(world, fields=(FIELDS[0], replace(FIELDS[1], type_params={"dim": str(DIMENSION)})))
    await client.create(index_type="AUTOINDEX")
    await client.insert([{"id": key, "vector": vector} for key, vector in enumerate(VECTORS.tolist())])
    await client.flush()
    await client.wait_indexed()
    return client


async def segment_of(world: World, client: Client) -> SegmentEntry:
    description = await world.proxy.describe_collection(CollectionRequest(collection=client.name))
    state = await world.process.leader.placement.shards.read(description.virtual_channels[0])
    assert state is not None
    (entry,) = state.manifest.segments
    return entry


async def nearest(client: Client, row: int) -> int:
    return int((await client.search(VECTORS[row].tolist(), 1))[0][0])


@pytest.mark.parametrize("has_cold_form", [True, False])
def test_the_first_search_verifies_only_what_it_reads(has_cold_form: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_cold_form:
        monkeypatch.setattr(cold_graph, "VECTOR_BYTES_MIN", 1 << 40)

    async def scenario(world: World) -> None:
        client = await indexed(world)
        (index,) = (await segment_of(world, client)).indexes
        assert bool(index.code_bytes) == has_cold_form
        await world.restart()
        await client.load()
        meter = Meter(monkeypatch)
        assert await nearest(client, 7) == 7
        opened_bytes = index.code_bytes or index.file.size_bytes
        assert opened_bytes <= meter.verified_bytes < opened_bytes + VECTORS.nbytes / 4
        await world.sleep(5)
        assert meter.verified_bytes >= index.file.size_bytes + VECTORS.nbytes
        meter.verified_bytes = meter.walks = 0
        assert await nearest(client, 3000) == 3000
        assert (meter.verified_bytes, meter.walks) == (0, 1)

    play(scenario)


def test_a_released_graph_is_freed_without_the_cyclic_collector() -> None:
    """A busy server runs that only every half hour."""

    async def scenario(world: World) -> None:
        client = await indexed(world)
        assert await nearest(client, 7) == 7
        await world.sleep(5)
        (node,) = world.process.query.values()
        (segment,) = node._loaded.segments.values()
        references = [weakref.ref(segment), *(weakref.ref(file.get()) for file in segment.indexes.values())]
        del segment
        await client.release()
        await world.sleep(5)
        assert [reference() for reference in references] == [None, None]

    gc.disable()
    try:
        play(scenario)
    finally:
        gc.enable()


@pytest.mark.parametrize("damaged", ["graph", "vectors"])
def test_damage_that_only_the_background_reads_is_reported(damaged: str) -> None:
    async def scenario(world: World) -> None:
        client = await indexed(world)
        entry = await segment_of(world, client)
        file = entry.indexes[0].file if damaged == "graph" else next(iter(entry.vectors.values()))
        disk_of(world).damage(path_of(world, file.key), file.size_bytes // 2, 1)
        await world.restart()
        assert await nearest(client, 7) == 7
        await world.sleep(5)
        if damaged == "vectors":
            await refused(nearest(client, 7), QuarantinedError, file.key)
            return
        assert await nearest(client, 7) == 7
        await world.settle()
        await client.wait_indexed()
        assert (await segment_of(world, client)).indexes[0].file.key != file.key
        assert await nearest(client, 3000) == 3000

    play(scenario)


def test_explain_names_the_scan_of_a_graph_that_is_not_verified_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advice, "SHARE_MIN", 0.0)

    async def scenario(world: World) -> None:
        client = await indexed(world)
        await world.restart()
        await client.load()
        explanation = await client.proxy.explain(search(VECTORS[:1], 1))
        (span,) = explanation.profile.named("vector_search")
        assert span.details["strategy"] == "scan until verified"
        kinds = {item.kind for item in explanation.advice}
        assert "index_unverified" in kinds and "index_pending" not in kinds

    play(scenario)
