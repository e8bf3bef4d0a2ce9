"""The adapters that need no server: those of values, caches, messages and kernels."""

from __future__ import annotations

import io
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from msgspec.structs import replace
from rich.console import Console

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.exchange.readers.file_readers import TextFileOptions, open_source
from elanus.exchange.schema import inference, survey
from elanus.index import registry
from elanus.index.compiled.postings import PostingLists, Scratch, Terms
from elanus.index.contract import ResolvedIndex
from elanus.index.graphs.diskann_layout import Layout
from elanus.index.scan.brute_force import search_exact
from elanus.index.vectors import Vectors
from elanus.legacy import (
    calls,
    first_release,
    import_columns,
    index_files,
    inline_reads,
    memory,
    minilm,
    prepared_messages,
    prepared_reads,
    reads,
    row_masks,
    sq8_scan,
)
from elanus.legacy.byte_scan import scan_codes
from elanus.legacy.lazy_vectors import LazyVectorColumn, LazyVectors
from elanus.legacy.remote_rows import RemoteRows, VectorChunkCache
from elanus.legacy.request_templates import placeholder_group
from elanus.legacy.short_stream import short_stream
from elanus.model import elements
from elanus.model.columns import STRING, Batch, Column, FewStrings
from elanus.model.errors import BadParameterError
from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef
from elanus.model.types import ConsistencyLevel, DataType, Metric
from elanus.nodes.protocols import call_traits
from elanus.nodes.protocols.call_traits import Effect, Traits
from elanus.nodes.protocols.reads import DECLINED
from elanus.objects.checksums import checksum
from elanus.objects.memory import MemoryObjectStore
from elanus.segment import merge
from elanus.segment.formats.files import SegmentData
from elanus.testing.fakes.virtual_time import run
from elanus.wire.proto.messages import Messages, messages

VECTORS = np.random.default_rng(0).normal(size=(300, 64)).astype(np.float32)
VECTOR_FIELD = FieldSchema(101, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "64"})
QUERY = VectorQuery(field_id=101, metric="L2", k=2, queries=np.float32([[1, 2]]))
READ = ShardRead(vchannel="shard", level=ConsistencyLevel.BOUNDED, vector=QUERY, limit=2)


def make_hits(keys: list[int], scores: list[float], **fields: Any) -> Hits:
    return Hits(counts=np.array([len(keys)]), keys=Column(np.array(keys)), scores=np.float32(scores), **fields)


# --- values -----------------------------------------------------------------------------------------------------------
def test_errors_traits_and_modules() -> None:
    error = first_release.not_leading()
    copied = calls.copy_error(error)
    assert isinstance(copied, UnavailableError) and copied is not error and copied.message == error.message
    traits = Traits(Effect.SAME, True, has_substitute=True)
    assert traits == Traits(Effect.SAME, lasts=True)
    method = call_traits.call(Effect.SAME, lasts=True, has_substitute=True)(lambda: None)
    assert traits in vars(method).values()
    module: Any = ModuleType("elanus.app.server.health")
    calls.complete_module(module)
    assert module.application.__module__ == "elanus.legacy.asgi_health"
    assert first_release.OpenGuard().check("Query", "default", "c") is None
    assert 0 < memory.memory_share() < 1


def test_patience_pauses_until_its_deadline() -> None:
    async def scenario(runtime: Runtime) -> None:
        patience, start_s = first_release.Patience(runtime.clock, 3), runtime.clock.monotonic_s()
        while await patience.pause():
            pass
        assert 2.4 < runtime.clock.monotonic_s() - start_s <= 3

    run(scenario)


@pytest.mark.parametrize("larger_is_better", [False, True])
def test_next_page_of_a_range_begins_beyond_the_last_score(larger_is_better: bool) -> None:
    plan = SimpleNamespace(radius=None, range_filter=None, iterator=None, larger_is_better=larger_is_better)
    assert first_release.bounded(plan) == (None, None)
    plan.iterator = reads.IteratorPage("token", first_release.last_bound(plan, np.float32([9, 5])))
    assert first_release.last_bound(plan, np.float32([])) == 5
    radius, nearest = first_release.bounded(plan)
    assert nearest == pytest.approx(5)
    assert radius < nearest < 5 if larger_is_better else 5 < nearest < radius


def test_columns_and_schemas(tmp_path: Path) -> None:
    dynamic = FieldSchema(102, "$meta", DataType.JSON, is_dynamic=True)
    schema = CollectionSchema(name="c", fields=(VECTOR_FIELD, dynamic))
    tags = FieldSchema(0, "tags", DataType.ARRAY, element_type=DataType.INT64)
    fields = first_release.with_field(schema, tags).fields
    assert [(field.name, field.field_id) for field in fields] == [("vector", 101), ("tags", 103), ("$meta", 102)]
    with pytest.raises(BadParameterError, match="duplicate"):
        first_release.with_field(schema, VECTOR_FIELD)
    assert elements.element_counts(tags, Column(pa.array([[1, 2], []]))).tolist() == [2, 0]
    assert first_release.as_float16(np.float32([0.5, 1e9])).tolist() == [0.5, np.inf]
    assert import_columns.plain_column(pa.array([Decimal("1.5")])).to_pylist() == [1.5]
    assert import_columns.plain_column(pa.array([Decimal("1" * 30)])).to_pylist() == ["1" * 30]

    data = SegmentData(Batch(4, {7: Column(np.array([9, 1, 8, 2]))}), np.arange(4, dtype=np.uint64), None)
    assert [part.timestamps.tolist() for part in merge.split_by_value(data, 7, 2)] == [[1, 3], [0, 2]]

    (file := tmp_path / "notes.csv").write_text("id,text\n1,owl\n2,kite\n")
    sources = [open_source(str(file), TextFileOptions())]
    assert inference.propose("notes", survey.survey(sources, lambda _: None), sources, (), "text").embed == "text"


def test_best_element_of_each_row_is_kept() -> None:
    hits = first_release.best_elements(make_hits([5, 6, 5], [1, 2, 3], elements=np.array([1, 0, 0])))
    assert (hits.keys.values.tolist(), hits.scores.tolist(), hits.elements) == ([5, 6], [1, 2], None)


# --- caches -----------------------------------------------------------------------------------------------------------
def test_prefix_masks_evaluate_only_new_rows() -> None:
    masks, starts = row_masks.PrefixMasks(), list[int]()

    def find_even(row_count: int) -> list[bool]:
        def evaluate(start: int) -> Any:
            starts.append(start)
            return np.arange(start, row_count) % 2 == 0

        return list(masks.of("even", row_count, evaluate))

    assert (find_even(2), find_even(3), find_even(1)) == ([True, False], [True, False, True], [True])
    masks.extend("even", 3, np.array([False]))
    masks.extend("even", 3, np.array([True]))
    assert find_even(4) == [True, False, True, False]
    assert (starts, masks.row_count("even"), masks.nbytes) == ([0, 2], 4, 4)


def test_decoded_memory_evicts_the_least_recently_read() -> None:
    @dataclass(eq=False)
    class Segment:
        decoded_bytes: int = 40

        def forget_decoded(self) -> None:
            self.decoded_bytes = 0

    decoded, segments = row_masks.DecodedMemory(100), [Segment() for _ in range(3)]
    for segment in segments:
        decoded.note(segment)
    assert ([segment.decoded_bytes for segment in segments], decoded.total_bytes) == ([0, 40, 40], 80)
    decoded.forget(segments[2])
    assert decoded.evict(1000) == 40
    assert [segment.decoded_bytes for segment in segments] == [0, 0, 40]


def test_lazy_vectors_read_the_file_or_single_rows() -> None:
    async def scenario(runtime: Runtime) -> None:
        data, store = VECTORS.tobytes(), MemoryObjectStore()
        await store.put("vectors", data)
        stored = np.frombuffer(data, np.float32).reshape(VECTORS.shape)
        file = FileRef("vectors", len(data), checksum(data))
        remote = RemoteRows(store, VectorChunkCache(), file, memoryview(data), stored)
        opened = SimpleNamespace(column=Column(VECTORS))
        handle: Any = SimpleNamespace(value=opened, get=lambda: handle.value, request=lambda: None)
        column = LazyVectorColumn(handle, VECTOR_FIELD, len(VECTORS), {101: remote})
        vectors, rows = LazyVectors(column), np.array([7, 2])
        assert (len(column), column.nbytes, column.valid) == (300, VECTORS.nbytes, None)
        assert (len(vectors), vectors.dimension, vectors.is_wide, vectors.is_local) == (300, 64, True, True)
        assert np.array_equal(vectors.values, VECTORS) and np.array_equal(column.slice(1, 3).values, VECTORS[1:3])
        local_ns = vectors.widening_ns

        handle.value = None
        await remote.fetch([0])
        assert not vectors.is_wide and not vectors.is_local and vectors.widening_ns > local_ns
        assert np.array_equal(vectors.take(rows), VECTORS[rows])
        assert np.array_equal(column.take(rows).values, VECTORS[rows])

    run(scenario)


# --- messages ---------------------------------------------------------------------------------------------------------
def test_short_stream_is_what_arrow_reads() -> None:
    columns = {
        "flag": Column(np.array([True, False])),
        "number": Column(np.array([1, 2]), np.array([False, True])),
        "vector": Column(np.float32([[1, 2], [3, 4]])),
        "text": FewStrings([b"owl", "é".encode()], STRING),
    }
    table = pa.ipc.open_stream(short_stream(columns, 2, b"key", b"value")).read_all()
    expected = {"flag": [True, False], "number": [None, 2], "vector": [[1, 2], [3, 4]], "text": ["owl", "é"]}
    assert (table.to_pydict(), table.schema.metadata) == (expected, {b"key": b"value"})


def test_placeholder_group_is_a_field_of_a_search_request() -> None:
    current = messages()
    released: Any = Messages({"SearchRequest": current.SearchRequest}, {}, {})
    for data, value in (([[1.0, 2.0]], np.float32([1, 2]).tobytes()), (["owl"], b"owl")):
        request = released.SearchRequest.FromString(placeholder_group(data))
        (placeholder,) = current.PlaceholderGroup.FromString(request.placeholder_group).placeholders
        assert list(placeholder.values) == [value]


def test_prepared_plan_and_its_arguments_give_the_read() -> None:
    read = replace(READ, filter="id > {low}", templates={"low": 3})
    cache, registry_of_node = prepared_messages.PlanCache(), prepared_messages.PlanRegistry(ShardRead)
    plan = cache.prepare(read)
    assert cache.prepare(replace(READ, vector=replace(QUERY, queries=np.float32([[5, 6]])))) is plan
    assert cache.prepare(replace(READ, limit=9)) is not plan
    assert registry_of_node.find(plan.id) is None
    registry_of_node.register(plan.register(node_id=1))
    assert plan.register(node_id=1) == b""

    filter_, argument = prepared_messages.encode_filter(read), QUERY.queries.tobytes()
    shard_call = prepared_messages.ShardCall(plan.id, b"", ["shard"], read.level, 0, filter_, argument)
    segment_call = prepared_messages.SegmentCall([(plan.id, b"", 5)], filter_, argument)
    for call in (
        prepared_messages.decode_shard_call(prepared_messages.encode_message(shard_call)),
        prepared_messages.decode_segment_call(prepared_messages.encode_message(segment_call)),
    ):
        whole = prepared_messages.with_arguments(registry_of_node.find(plan.id), call, vchannel="shard")
        assert (whole.vchannel, whole.filter, whole.templates, whole.limit) == ("shard", read.filter, {"low": 3}, 2)
        assert whole.vector.queries.tolist() == [[1, 2]]


def test_prepared_reads_decline() -> None:
    async def scenario(runtime: Runtime) -> None:
        assert await prepared_reads.PreparedReads(None, None, None).search(None) is None
        shard_plan = prepared_reads.ShardReadPlan()
        await shard_plan.confirm()
        assert shard_plan.plan() is prepared_reads.Refusal.NOT_AT_ONCE
        assert await inline_reads.PreparedShardReader(None, None, None, None).read(b"") == DECLINED
        segment_reader = inline_reads.PreparedSegmentReader(runtime, None, None)
        segment_reader.forget_plans()
        assert segment_reader.inline(b"") == await segment_reader(b"") == DECLINED

    run(scenario)
    assert inline_reads.BoundReader(None, None).read(READ) is None
    assert not prepared_reads.prepares_reads(object()) and not prepared_reads.is_repeatable(READ, None)
    assert prepared_reads.prepare_shard_read(READ) is None
    read_run = prepared_reads.ReadRun(READ, QUERY.queries, None)
    segment_read = prepared_reads.prepare_segment_read(None, READ, None)
    segment_read.release_segment(None)
    assert not segment_read.plan(read_run, (), 5, None) and segment_read.ready() is None
    assert segment_read.nothing(read_run, 5).counts.tolist() == [0]
    assert prepared_reads.EarlierSearchers("nodes", "execution", "interims").execution == "execution"
    assert reads.never_waits(READ) and not reads.never_waits(replace(READ, level=ConsistencyLevel.STRONG))


def test_parts_of_a_run_are_merged_unless_one_declines() -> None:
    parts = [lambda: make_hits([1, 2], [1, 4]), lambda: make_hits([3], [2])]
    read_run = prepared_reads.ReadRun(READ, None, None, parts)
    assert len(read_run.results()) == 2
    for hits in (prepared_reads.all_hits(read_run, QUERY), prepared_reads.all_hits(searches=parts, vector=QUERY)):
        assert hits.keys.values.tolist() == [1, 3]
    parts.append(lambda: None)
    assert read_run.results() is None and prepared_reads.all_hits(read_run, QUERY) is None


# --- indexes and models -----------------------------------------------------------------------------------------------
def build_index(index_type: str, **params: str) -> memoryview:
    resolved: ResolvedIndex = registry.resolve({"index_type": index_type, "metric_type": "L2", **params}, VECTOR_FIELD)
    return memoryview(b"".join(registry.build(resolved, VECTORS, 1)))


def test_unverified_index_verifies_what_it_reads() -> None:
    assert index_files.has_plain_lists("IVF_FLAT") and not index_files.has_plain_lists("HNSW")
    assert index_files.has_key_pages("INVERTED") and not index_files.has_key_pages("HNSW")
    verified: list[tuple[int, int]] = []
    index = index_files.load_unverified(build_index("IVF_FLAT", nlist="4"), lambda *span: verified.append(span))
    assert index.search(VECTORS[7:8], 1, None, {"nprobe": 1}).rows.tolist() == [[7]]
    assert verified


def test_graph_offers_its_byte_codes() -> None:
    index: Any = registry.load(build_index("HNSW_SQ", sq_type="SQ8", refine="false"))
    storage_index = sq8_scan.library().IndexScalarQuantizer(64, sq8_scan.library().ScalarQuantizer.QT_8bit_uniform)
    storage_index.train(VECTORS)
    storage_index.add(VECTORS)
    graph = SimpleNamespace(_index=SimpleNamespace(base_index=sq8_scan.library().IndexHNSW(storage_index)))
    codes = type(index._graph).byte_codes(graph)
    assert np.abs(codes.low + codes.step * codes.codes - VECTORS).max() <= codes.step
    coded = sq8_scan.ByteCoded()
    coded.byte_codes = codes
    assert sq8_scan.codes_of(coded) is codes and sq8_scan.codes_of(index) is None
    vectors = Vectors(VECTORS)
    assert sq8_scan.coded_cost_us(codes, vectors, 100) > sq8_scan.coded_cost_us(codes, vectors, 1) > 0
    for is_distance in (False, True):
        arguments = codes.codes[:3], VECTORS[0], is_distance
        np.testing.assert_allclose(scan_codes._body(*arguments), scan_codes.reference(*arguments), rtol=1e-3)
    short = sq8_scan.ShortScan(vectors, np.arange(300), 3, Metric.L2).run(VECTORS[:1])
    assert short.rows.tolist() == search_exact(vectors, VECTORS[:1], 3, Metric.L2).rows.tolist()


@pytest.mark.extended
def test_kernels_take_their_released_arguments() -> None:
    graph = registry.load(build_index("DISKANN"))._graph
    walk = graph.walk(VECTORS[7:8], 20, 4, True, False)
    assert walk.scores[0, : walk.found_counts[0]].min() == pytest.approx(0, abs=1e-3)
    codes = sq8_scan.Sq8Codes(np.zeros((1, 2), np.uint8), 0.0, 1.0, None)
    scan_codes(codes.codes, np.zeros(2, np.float32), False)
    assert codes.are_ready()


def test_kernel_arguments_get_neutral_values_for_later_fields() -> None:
    layout = Layout(dimension=500, degree=11)
    assert layout.starts(np.arange(4)).tolist() == [0, 512, 1024, 1536]
    lists = PostingLists("rows", "weights", "maxima", "codes", "splits", 9)
    assert (lists.splits, len(lists.counts), len(lists.lengths), lists.row_count) == ("splits", 0, 0, 9)
    terms = Terms("starts", "stops", "blocks", "dense", "steps", "weights", 0.5, True)
    assert (terms.weights, terms.worth, terms.ratio, terms.prunes) == ("weights", "weights", 0.5, True)
    scratch = Scratch([0, 0], "ends", "bounds", "is_weak", "sums", "noted", "found", "scores", "rows")
    assert (scratch.order.tolist(), scratch.is_weak, scratch.retained_rows) == ([0, 1], "is_weak", "rows")


def test_demo_says_why_its_model_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(weights: Any) -> Path:
        raise OSError(f"cannot download {weights.repository}")

    monkeypatch.setattr(minilm, "fetch_snapshot", fail)
    output = io.StringIO()
    assert minilm.fetch_demo_model(SimpleNamespace(console=Console(file=output))) is None
    assert f"cannot download {minilm.EMBEDDING_REPOSITORY}" in output.getvalue()


@pytest.mark.extended
def test_reranker_prefers_the_relevant_text() -> None:
    """Needs the Hugging Face hub, or its cache."""
    model = minilm.MiniLM.load(minilm.download_model(minilm.BUILTINS[minilm.DEFAULT_RERANKER].original.repository))
    assert model.score_pair("bird of prey", "A kite hunts mice.") > model.score_pair("bird of prey", "Install a font.")
