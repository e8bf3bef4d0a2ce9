"""Full-text reads and indexed filters in a bucket return what a local node does, and fetch only their terms' ranges."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from msgspec.structs import replace

from elanus.base.errors import CorruptedError
from elanus.base.jit import Kernel
from elanus.base.runtime.interfaces import Runtime
from elanus.functions.bm25 import few_counts, term_counts
from elanus.index.columns.sparse import pack_sparse_queries
from elanus.index.inverted_index.bm25 import SATURATION_DEFAULTS
from elanus.index.scalars.default_indexes import define_default_indexes
from elanus.model.channel import ORIGIN
from elanus.model.columns import STRING, Batch, Column
from elanus.model.index import IndexDefinition, Warmup
from elanus.model.reads import Corpus, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.segment import SegmentEntry
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.types import DataType
from elanus.nodes.protocols.contracts import BuildTask
from elanus.objects.cache import CacheLimits
from elanus.objects.memory import MemoryObjectStore
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import run
from elanus.text.fields import field_analyzer
from tests.nodes.query.test_cold_fields import MB, Cost, Nodes
from tests.support.role_parts import new_data_node

pytestmark = pytest.mark.extended

ROWS, ROW_WORDS, VOCABULARY = 30_000, 40, 30_000
KEY, TEXT, TERMS, SOURCE, META = range(100, 105)
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(TEXT, "text", DataType.VARCHAR, type_params={"enable_analyzer": "true", "enable_match": "true"}),
        FieldSchema(TERMS, "terms", DataType.SPARSE_FLOAT_VECTOR, is_function_output=True),
        FieldSchema(SOURCE, "source", DataType.VARCHAR),
        FieldSchema(META, "meta", DataType.JSON),
    ),
    functions=(FunctionSchema(1, "bm25", 1, input_field_names=("text",), output_field_names=("terms",)),),
)
BM25 = IndexDefinition(1, "terms", TERMS, "terms", {"index_type": "AUTOINDEX", "metric_type": "BM25"})


def draw_rows(number: int) -> SegmentData:
    """Return rows with Zipf-distributed words, of which every hundredth is deleted."""
    words = (VOCABULARY ** np.random.default_rng(number).random((ROW_WORDS, ROWS))).astype(np.int64)
    texts = pc.binary_join_element_wise(*(pa.array(column).cast(pa.string()) for column in words), " ").cast(STRING)
    sources = [f"{row:040}" for row in range(ROWS)]
    columns = {
        KEY: Column(number * MB + np.arange(ROWS)),
        TEXT: Column(texts),
        TERMS: Column(term_counts(field_analyzer(SCHEMA.fields[1]).tokens(texts))),
        SOURCE: Column(pa.array(sources, STRING)),
        META: Column(
            pa.array([f'{{"a":"{source}","b":"{source}"}}'.encode() for source in sources], pa.large_binary())
        ),
    }
    deleted_at = np.where(np.arange(ROWS) % 100, np.uint64(TIMESTAMP_MAX), np.uint64(2))
    return SegmentData(Batch(ROWS, columns), np.ones(ROWS, np.uint64), deleted_at)


@cache
def write_segments() -> tuple[dict[str, bytes], tuple[SegmentEntry, ...]]:
    """Return two indexed segments. Their term vectors are missing, so that no read can open them."""

    async def write(runtime: Runtime) -> Any:
        store, entries = MemoryObjectStore(), []
        definitions = [BM25, *(index for index in define_default_indexes(SCHEMA, (), {}) if index.field_id != TEXT)]
        for number in (1, 2):
            destination = SegmentDestination(1, "v", number, 1, ORIGIN, "t", 4)
            entry = await write_segment(runtime, store, draw_rows(number), SCHEMA, destination)
            task = BuildTask(vchannel="v", collection_id=1, entry=entry, definition=BM25, schema=SCHEMA, token="t")
            indexes = [
                await new_data_node(runtime, store).build(replace(task, definition=index)) for index in definitions
            ]
            entries.append(replace(entry, indexes=tuple(indexes)))
        keys = set(await store.list("")) - {entry.vectors[TERMS].key for entry in entries}
        return {key: await store.get(key) for key in keys}, tuple(entries)

    return run(write)


class TextNodes(Nodes):
    """Nodes with those segments. The cache holds a quarter of their files."""

    def __init__(self) -> None:
        self.objects, self.entries = write_segments()
        self.schema = SCHEMA
        self.load_options = {"index_warmup": {BM25.index_id: Warmup.DISABLE}, "metrics": {TERMS: "BM25"}}
        self.limits = CacheLimits(disk_bytes_max=sum(map(len, self.objects.values())) // 4)
        self.disk = ForgettingDisk()

    async def search(self, text: str) -> Cost:
        queries = pack_sparse_queries([few_counts(text.split())])
        vector = VectorQuery(field_id=TERMS, metric="BM25", k=10, queries=queries, params=dict(SATURATION_DEFAULTS))
        return await self.compare("", TEXT, segment_ids=(1, 2), vector=vector, corpus=Corpus(None))


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> TextNodes:
    monkeypatch.setattr(Kernel, "soon", Kernel.now)
    return TextNodes()


def test_bm25_search(nodes: TextNodes) -> None:
    async def scenario() -> None:
        assert nodes.bucket.read_bytes < MB
        cost = await nodes.search("2 70 900 12345")
        assert cost.requests <= 40 and cost.trips <= 6 and cost.mb <= 2
        assert await nodes.search("2 70 900 12345") == (0, 0, 0)

    nodes.play(scenario)


@pytest.mark.parametrize(
    "filter_",
    [
        "text_match(text, '9000 12345')",
        "phrase_match(text, '2 700')",
        f"source == '{777:040}'",
        f"meta['b'] in ['{777:040}', '{20_002:040}']",
    ],
)
def test_indexed_filter(nodes: TextNodes, filter_: str) -> None:
    async def scenario() -> None:
        cost = await nodes.compare(filter_, segment_ids=(1, 2))
        assert cost.requests <= 22 and cost.trips <= 4 and cost.mb <= 1
        assert await nodes.compare(filter_, segment_ids=(1, 2)) == (0, 0, 0)

    nodes.play(scenario)


def test_damaged_postings_fail_the_search(nodes: TextNodes) -> None:
    key = nodes.entries[0].indexes[0].file.key
    damaged = np.frombuffer(nodes.objects[key], np.uint8).copy()
    damaged[2 * MB : -MB // 2 : 4096] ^= 1
    nodes.objects = nodes.objects | {key: damaged.tobytes()}

    async def scenario() -> None:
        with pytest.raises(CorruptedError):
            await nodes.search("2 70 900 12345")

    nodes.play(scenario)
