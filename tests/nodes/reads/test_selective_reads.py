"""Filtered reads with default settings: their work does not grow with the segment, and their recall holds."""

from __future__ import annotations

import tracemalloc
from unittest.mock import patch

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.contract import RowMask
from elanus.index.file import read_trailer
from elanus.index.graphs.hnsw import EF_MIN_DEFAULT
from elanus.index.native.graph import KernelGraph
from elanus.index.planner import Scorer, VectorSearch
from elanus.index.vectors import Vectors
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric
from elanus.testing.client import ID, NAME, TEXT_ID, VECTOR, Client
from elanus.testing.harness.standalone import Options, World, play

pytestmark = pytest.mark.extended

ONE_SEGMENT = Options(growing_bytes_max=1 << 28, segment_bytes_max=1 << 28, log_file_bytes_max=1 << 26)
META = FieldSchema(0, "meta", DataType.JSON)
MATCHES = 20
FILTERS = (
    'name == "{0}"',
    'meta["user"] in ["{0}", "nobody"]',
    'meta["time"] >= {0} and meta["time"] < {0}.5',
    'json_contains_any(meta["tags"], ["{0}", "none"])',
    'name == "{0}" and meta["time"] >= 0',
    "id in [" + ", ".join(f'"{{0}}-{chunk}"' for chunk in range(MATCHES)) + "]",
)


def measure_peak_bytes(row_count: int) -> dict[str, int]:
    """Return the most memory that the reads with each filter allocate. A mask or a scan takes a byte for each row."""
    peaks = {}

    async def read(client: Client, text: str, document: int) -> None:
        assert len(await client.search([0, 0], filter=text.format(document), output_fields=("meta",))) == 10
        assert len(await client.ids(text.format(document + 1), limit=100)) == MATCHES
        assert await client.count(text.format(document + 2)) == MATCHES

    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID, VECTOR, NAME, META))
        await client.create()
        rows = []
        for number in range(row_count // MATCHES):
            shared = {"name": str(number), "meta": {"user": str(number), "time": number, "tags": [str(number)]}}
            rows += [{"id": f"{number}-{chunk}", "vector": [number, chunk], **shared} for chunk in range(MATCHES)]
        await client.insert(rows)
        await client.flush()
        await world.sleep(30)
        assert await client.segment_count() == 1
        for text in FILTERS:
            await read(client, text, 500)
            tracemalloc.start()
            try:
                await read(client, text, 503)
                peaks[text] = tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()

    play(scenario, ONE_SEGMENT)
    return peaks


def test_a_fixed_number_of_matches_takes_the_same_work_in_a_larger_segment() -> None:
    small, large = measure_peak_bytes(20_000), measure_peak_bytes(120_000)
    growth_bytes = {text: large[text] - small[text] for text in FILTERS}
    assert max(growth_bytes.values()) < 20_000, growth_bytes


def test_recall_holds_for_a_tenant_whose_topic_the_query_lacks() -> None:
    rng = np.random.default_rng(1)
    shares = (0.005, 0.045, 0.15, 0.5, 0.3)  # The queries have the last topic.
    topics = np.append(rng.choice(len(shares), 20_000, p=shares), [len(shares) - 1] * 40)
    points = rng.standard_normal((len(shares), 16))[topics] + rng.standard_normal((len(topics), 16))
    points = (points @ rng.standard_normal((16, 128))).astype(np.float32)
    vectors, queries = points[:-40], points[-40:]

    async def scenario(world: World) -> None:
        field = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "128"})
        client = Client(world, fields=(ID, field, NAME))
        await client.create(index_type="AUTOINDEX")
        await client.insert(
            [{"id": key, "vector": vector, "name": str(topics[key])} for key, vector in enumerate(vectors)]
        )
        await client.flush()
        await client.wait_indexed()
        await world.settle()
        for topic in range(len(shares)):
            keys, hit_count = np.flatnonzero(topics[:-40] == topic), 0
            for query in queries:
                nearest = keys[np.square(vectors[keys] - query).sum(axis=1).argsort()[:10]]
                hits = await client.search(query, filter=f'name == "{topic}"')
                hit_count += np.isin([key for key, _ in hits], nearest).sum()
            assert hit_count >= 0.95 * 10 * len(queries), topic

    play(scenario, ONE_SEGMENT)


def test_a_filter_does_not_narrow_the_walk() -> None:
    """Easy samples calibrate a small ef, which is too narrow for queries from elsewhere."""
    vectors = np.random.default_rng(1).standard_normal((20_000, 2)).astype(np.float32)
    params = {"index_type": "HNSW", "metric_type": "L2", "M": "8", "efConstruction": "40"}
    file = registry.build(registry.resolve(registry.validate_definition(params, VECTOR), VECTOR), vectors, 1)
    index = registry.load(memoryview(b"".join(file)))
    assert index.params_for(10, 10, {})["ef"] < EF_MIN_DEFAULT <= index.params_for(10, 12, {})["ef"]
    mask = RowMask.of(np.arange(len(vectors)) % 8 > 0)
    with patch.object(KernelGraph, "walk") as walk:
        for passing in (None, mask):
            Scorer(index, Vectors(vectors)).index_planner.plan(VectorSearch(vectors[:1], 10, Metric.L2), passing)
    unfiltered, filtered = (call.args[2] for call in walk.call_args_list)
    assert filtered.first_ef >= unfiltered.first_ef
    # Without a calibrated slack, as when the kernel was not ready for the build, the pool is the default's.
    assert filtered.slack > 0.05 and (read_trailer(file[-1]).slacks or filtered.first_ef >= EF_MIN_DEFAULT)
