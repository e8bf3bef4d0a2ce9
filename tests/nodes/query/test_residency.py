"""A query node whose files exceed the page cache walks two-bit codes, says so, and verifies only what it reads."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import msgspec
import numpy as np
import pytest

from elanus.base.errors import QuarantinedError
from elanus.base.limits import GIB, KIB
from elanus.base.platform import SYSTEM
from elanus.base.process import malloc_tuning
from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.system import local_files
from elanus.index.vectors import Residency, Vectors
from elanus.nodes.query import residency
from elanus.nodes.query.residency import ResidencyMonitor
from elanus.testing.harness.standalone import World, play
from tests.containment.stores import disk_of, path_of
from tests.nodes.node_calls import Client, refused
from tests.nodes.query.test_index_files import (
    ROWS,
    VECTORS,
    Meter,
    _all_graphs_are_large,  # noqa: F401 (a fixture)
    indexed,
    nearest,
    segment_of,
)
from tests.nodes.reads.test_explain import search
from tests.support import old_formats

pytestmark = pytest.mark.slow

REMEMBERED_S = 20


@pytest.fixture
def page_cache(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """The page cache that all processes measure. At first it holds half of the vectors."""
    measured, create = {"bytes": VECTORS.nbytes / 2}, MemoryBudget.__init__
    monkeypatch.setattr(
        MemoryBudget, "__init__", lambda *given: create(*given, measure_page_cache=lambda: measured["bytes"])
    )
    monkeypatch.setattr(residency, "MEASURED_BYTES_MIN", 1)
    monkeypatch.setattr(residency, "REMEMBERED_CHECKS", int(REMEMBERED_S / residency.CHECK_S))
    return measured


def monitor_of(world: World) -> ResidencyMonitor:
    (node,) = world.process.query.values()
    return node.page_cache


def test_a_restart_verifies_only_links_and_codes_until_the_files_fit(
    page_cache: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        client = await indexed(world)
        (index,) = (await segment_of(world, client)).indexes
        await world.restart()
        await client.load()
        meter = Meter(monkeypatch)
        for row in range(0, ROWS, 400):
            assert await nearest(client, row) == row
            await world.sleep(1)
        assert meter.walks >= 10
        assert index.walked_bytes <= meter.verified_bytes < index.walked_bytes + 256 * KIB
        page_cache["bytes"] = GIB
        for _ in range(2 * REMEMBERED_S):
            assert await nearest(client, 7) == 7
            await world.sleep(1)
        assert monitor_of(world).residency is Residency.MEMORY
        assert meter.verified_bytes >= index.file.size_bytes + VECTORS.nbytes

    play(scenario)


@pytest.mark.usefixtures("page_cache")
def test_a_graph_without_usable_codes_walks_its_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.index.graphs.sq8_fitness.RECALL_MIN", 2.0)
    monkeypatch.setattr("elanus.index.graphs.column_graph.calibrate_codes", lambda *_: ())

    async def scenario(world: World) -> None:
        client = await indexed(world)
        await world.restart()
        await client.load()
        assert await nearest(client, 7) == 7
        (span,) = (await client.proxy.explain(search(VECTORS[:1], 1))).profile.named("vector_search")
        assert (span.details["vectors"], span.details["walked"]) == ("on disk", "vectors")

    play(scenario)


def test_the_node_counts_its_indexes_warns_and_does_not_flap(page_cache: dict[str, float]) -> None:
    async def scenario(world: World) -> None:
        page_cache["bytes"] = GIB
        client = await indexed(world)
        (index,), monitor = (await segment_of(world, client)).indexes, monitor_of(world)
        needed_bytes = VECTORS.nbytes + index.searched_bytes
        for size_bytes, wait_s, expected, warning_count in (
            (1.2 * needed_bytes, 5, Residency.MEMORY, 0),
            (needed_bytes, 5, Residency.DISK, 0),
            (GIB, 5, Residency.DISK, 0),
            (index.walked_bytes, 5, Residency.DISK, 1),
            (1.05 * needed_bytes, 2 * REMEMBERED_S, Residency.DISK, 0),
            (1.2 * needed_bytes, 2 * REMEMBERED_S, Residency.MEMORY, 0),
            (0, 5, Residency.DISK, 1),
        ):
            page_cache["bytes"] = size_bytes
            await world.sleep(wait_s)
            assert (monitor.residency, len(monitor.warn_of_graphs())) == (expected, warning_count)
            assert await nearest(client, 7) == 7
        await client.release()
        await world.sleep(5)
        assert (monitor.residency, monitor.warn_of_graphs()) == (Residency.MEMORY, [])

    play(scenario)


def test_files_that_fit_again_after_a_merge_return_to_memory(page_cache: dict[str, float]) -> None:
    async def scenario(world: World) -> None:
        page_cache["bytes"] = GIB
        client = await indexed(world)
        entry, monitor = await segment_of(world, client), monitor_of(world)
        page_cache["bytes"] = 1.2 * (VECTORS.nbytes + entry.indexes[0].searched_bytes)
        await world.sleep(2 * REMEMBERED_S)
        monitor.replace_entry(None, entry)  # An output is loaded before its input is released.
        monitor.replace_entry(entry, None)
        await world.sleep(REMEMBERED_S / 2)
        assert monitor.residency is Residency.DISK
        await world.sleep(REMEMBERED_S)
        assert monitor.residency is Residency.MEMORY

    play(scenario)


@pytest.mark.parametrize(("version", "walked"), [(2, "sq8"), (3, "two bits")])
def test_the_status_and_explain_say_how_a_file_of_each_version_is_searched(
    version: int, walked: str, page_cache: dict[str, float]
) -> None:
    async def scenario(world: World) -> None:
        page_cache["bytes"] = KIB
        with old_formats.graphs_with_vectors() if version == 2 else nullcontext():
            client = await indexed(world)
        assert (await segment_of(world, client)).indexes[0].version == version
        assert await nearest(client, 7) == 7
        await world.sleep(5)
        (span,) = (await client.proxy.explain(search(VECTORS[:1], 1))).profile.named("vector_search")
        assert (span.details["vectors"], span.details["walked"]) == ("on disk", walked)
        status = await client.proxy.status_report()
        assert [node.vectors_on_disk for node in status.nodes] == [True]
        assert "graphs_exceed_memory" in [warning.kind for warning in status.warnings]

    play(scenario)


@pytest.mark.usefixtures("page_cache")
@pytest.mark.parametrize("damaged", ["links", "codes", "vector"])
def test_damage_gives_no_wrong_score(damaged: str) -> None:
    async def scenario(world: World) -> None:
        client = await indexed(world)
        entry = await segment_of(world, client)
        (index,), (vectors,) = entry.indexes, entry.vectors.values()
        file, offset = index.file, 100_000
        if damaged == "codes":
            offset = index.searched_bytes + index.two_bit_bytes // 2
        elif damaged == "vector":
            file = vectors
            offset = (await world.process.objects.get(file.key)).index(VECTORS[2000].tobytes())
        disk_of(world).damage(path_of(world, file.key), offset, 1)
        await world.restart()
        if damaged == "vector":
            await refused(nearest(client, 2000), QuarantinedError, file.key)
            return
        assert await nearest(client, 2000) == 2000
        await world.settle()
        await client.wait_indexed()
        assert (await segment_of(world, client)).indexes[0].file.key != file.key

    play(scenario)


@pytest.mark.parametrize(
    ("limit", "counters", "expected_bytes"),
    [
        ("1000", "anon 300\nfile 600", 700),
        ("1000", "anon 300\nfile 600\nshmem 50", 650),
        ("1000", "rss 1\ntotal_rss 400", 600),
        (str(1 << 62), "shmem 1\nhierarchical_memory_limit 900\ntotal_rss 400\ntotal_shmem 30", 470),
        ("max", "anon 300", GIB - 5 * KIB),
    ],
)
def test_the_page_cache_has_what_no_process_holds(
    limit: str, counters: str, expected_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "memory.max").write_text(limit)
    (tmp_path / "memory.stat").write_text(counters)
    monkeypatch.setattr(malloc_tuning, "_limit_files", lambda: (tmp_path / "memory.max", tmp_path / "absent"))
    monkeypatch.setattr(SYSTEM, "total_anonymous_bytes", lambda: 5 * KIB)
    monkeypatch.setattr(SYSTEM, "physical_memory_bytes", lambda: GIB)
    assert malloc_tuning.page_cache_bytes() == expected_bytes


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="only Linux maps a file a second time")
def test_the_view_without_read_ahead_ends_with_its_last_user(tmp_path: Path) -> None:
    def count_mappings() -> int:
        return Path("/proc/self/maps").read_text().count(str(tmp_path))

    (tmp_path / "vectors").write_bytes(bytes(64) + VECTORS.tobytes())
    column = Vectors(np.frombuffer(local_files().map(f"{tmp_path}/vectors")[64:], np.float32).reshape(VECTORS.shape))
    column.note_residency(Residency.UNCERTAIN)
    view = column.scattered_values
    assert count_mappings() == 2
    del column
    assert count_mappings() == 1 and (view == VECTORS).all()
    del view
    assert count_mappings() == 0


def test_graphs_are_touched_while_they_fit_and_lose_their_read_ahead_otherwise(
    page_cache: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    advised_bytes = {True: 0, False: 0}

    def advise(address: int, length: int, *, is_enabled: bool) -> None:
        advised_bytes[is_enabled] += length

    async def scenario(world: World) -> None:
        client = await indexed(world)
        (index,) = (await segment_of(world, client)).indexes
        assert await nearest(client, 7) == 7
        await world.sleep(5)
        monkeypatch.setattr(SYSTEM, "set_mapped_read_ahead", advise)
        await world.sleep(3 * residency.CHECK_S)
        assert advised_bytes[True] >= 2 * index.walked_bytes and not advised_bytes[False]
        page_cache["bytes"] = KIB
        await world.sleep(2 * residency.CHECK_S)
        assert advised_bytes[False] >= index.walked_bytes / 2

    play(scenario)


def test_a_small_collection_is_searched_and_kept_in_memory_beside_a_large_one(
    page_cache: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    touched: list[int] = []
    monkeypatch.setattr(residency, "_keep_in_memory", lambda parts, _: touched.extend(map(len, parts)))

    async def is_on_disk(client: Client) -> bool:
        request = msgspec.structs.replace(search(VECTORS[:1], 1), collection=client.name)
        (span,) = (await client.proxy.explain(request)).profile.named("vector_search")
        return "vectors" in span.details

    async def scenario(world: World) -> None:
        large = await indexed(world)
        small = Client(world, "small", fields=large.fields)
        await small.create()
        await small.insert([{"id": key, "vector": vector} for key, vector in enumerate(VECTORS[:100].tolist())])
        await small.flush()
        await world.sleep(5)
        assert (await is_on_disk(large), await is_on_disk(small)) == (True, False)
        (file,) = (await segment_of(world, small)).vectors.values()
        assert file.size_bytes in touched
        page_cache["bytes"] = 9 * file.size_bytes
        await world.sleep(5)
        assert await is_on_disk(small)

    play(scenario)
