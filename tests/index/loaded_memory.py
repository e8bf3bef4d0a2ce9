"""A subprocess that writes an indexed segment, or loads and searches one and reports its memory use.

loaded_memory.py FOLDER write TYPE           prints the segment's entry
loaded_memory.py FOLDER load TYPE < entry    prints the estimate and the growth of PSS and RSS
loaded_memory.py FOLDER hold TYPE < entry    prints `loaded`, reports after one input line, exits after another
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.process.malloc_tuning import keep_heap_small, release_memory
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.index.columns.sparse import pack_sparse_queries
from elanus.index.contract import ExactIndex, VectorIndex
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.registry import build, file_version, is_disk_index, load, resolve, validate_definition
from elanus.index.scan.faiss_kernels import initialize_thread, library
from elanus.model.channel import ORIGIN
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import IndexFile, SegmentEntry
from elanus.model.types import DataType, Metric
from elanus.objects.checksums import map_verified, open_local, write_file
from elanus.objects.posix import open_posix
from elanus.objects.store import ObjectStore
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.storage import SegmentDestination, open_segment, write_segment
from elanus.segment.memory_estimate import VECTORS_ON_DISK, footprint
from elanus.segment.sealed import SealedSegment

ROWS, DIMENSION, BITS, SPACE, ENTRIES = 30_000, 128, 4096, 5000, 60
QUERIES = 400


class Kind(NamedTuple):
    """Build parameters of an index type, and search parameters that touch all the memory a search can."""

    data_type: DataType
    metric: Metric
    params: dict[str, str]
    thorough: dict[str, object]


_LISTS = {"nlist": "64"}
_ALL_LISTS: dict[str, object] = {"nprobe": 64}
_GRAPH = {"M": "16", "efConstruction": "60"}
_WIDE: dict[str, object] = {"ef": 600}
KINDS = {
    "HNSW": Kind(DataType.FLOAT_VECTOR, Metric.L2, _GRAPH, _WIDE),
    "HNSW_SQ": Kind(DataType.FLOAT_VECTOR, Metric.L2, _GRAPH, _WIDE),
    "HNSW_PQ": Kind(DataType.FLOAT_VECTOR, Metric.L2, _GRAPH | {"m": "16"}, _WIDE),
    "HNSW_PRQ": Kind(DataType.FLOAT_VECTOR, Metric.L2, _GRAPH | {"m": "8", "nbits": "6", "nrq": "2"}, _WIDE),
    "IVF_FLAT": Kind(DataType.FLOAT_VECTOR, Metric.L2, _LISTS, _ALL_LISTS),
    "IVF_SQ8": Kind(DataType.FLOAT_VECTOR, Metric.L2, _LISTS, _ALL_LISTS),
    "IVF_PQ": Kind(DataType.FLOAT_VECTOR, Metric.L2, _LISTS | {"m": "16"}, _ALL_LISTS),
    "IVF_RABITQ": Kind(DataType.FLOAT_VECTOR, Metric.L2, _LISTS, _ALL_LISTS),
    "SCANN": Kind(DataType.FLOAT_VECTOR, Metric.L2, _LISTS, _ALL_LISTS),
    "DISKANN": Kind(
        DataType.FLOAT_VECTOR, Metric.L2, {"max_degree": "24", "search_list_size": "40"}, {"search_list": 300}
    ),
    "BIN_IVF_FLAT": Kind(DataType.BINARY_VECTOR, Metric.HAMMING, _LISTS, _ALL_LISTS),
    "MINHASH_LSH": Kind(
        DataType.BINARY_VECTOR,
        Metric.MHJACCARD,
        {"mh_element_bit_width": "32"},
        {"mh_element_bit_width": 32, "mh_lsh_band": 0},
    ),
    "SPARSE_INVERTED_INDEX": Kind(DataType.SPARSE_FLOAT_VECTOR, Metric.IP, {}, {}),
    "SPARSE_WAND": Kind(DataType.SPARSE_FLOAT_VECTOR, Metric.IP, {}, {}),
}


def schema_of(kind: Kind) -> CollectionSchema:
    dimension = BITS if kind.data_type is DataType.BINARY_VECTOR else DIMENSION
    size = {} if kind.data_type is DataType.SPARSE_FLOAT_VECTOR else {"dim": str(dimension)}
    fields = (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "vector", kind.data_type, type_params=size),
        FieldSchema(102, "text", DataType.VARCHAR, type_params={"max_length": "100"}),
    )
    return CollectionSchema(name="c", fields=fields)


def vectors_of(kind: Kind) -> Any:
    random = np.random.default_rng(1)
    if kind.data_type is DataType.BINARY_VECTOR:
        return random.integers(0, 256, (ROWS, BITS // 8), np.uint8)
    if kind.data_type is DataType.SPARSE_FLOAT_VECTOR:
        steps = random.integers(1, SPACE // ENTRIES, (ROWS, ENTRIES)).cumsum(axis=1).astype("<u4")
        weights = random.gamma(2.0, 1.0, (ROWS, ENTRIES)).astype("<f4")
        packed = np.stack((steps, weights.view("<u4")), axis=2).tobytes()
        offsets = np.arange(ROWS + 1, dtype=np.int64) * 8 * ENTRIES
        return pa.LargeBinaryArray.from_buffers(
            pa.large_binary(), ROWS, [None, pa.py_buffer(offsets), pa.py_buffer(packed)]
        )
    return random.normal(size=(ROWS, DIMENSION)).astype(np.float32)


def queries_of(kind: Kind) -> np.ndarray:
    """Return some of the vectors as queries."""
    vectors = vectors_of(kind)
    if kind.data_type is DataType.SPARSE_FLOAT_VECTOR:
        queries = pack_sparse_queries(vectors[:QUERIES].to_pylist()).copy()
        queries[:, 1] |= 1 << 31  # a negative weight disables posting skipping and needs no compiler
        return queries
    return np.ascontiguousarray(vectors[:QUERIES])


def memory(directory: str) -> tuple[int, int]:
    """Return the PSS and RSS of this process's allocations and of its mapped files below `directory`.

    Libraries are excluded, because their share depends on other processes.
    """
    totals = {"Pss:": 0, "Rss:": 0}
    counts = False
    with open("/proc/self/smaps") as file:
        for line in file:
            words = line.split(maxsplit=5)
            if not words[0].endswith(":"):  # the header of a mapping: its address and file
                name = words[5] if len(words) > 5 else ""
                counts = not name.startswith("/") or name.startswith(directory)
            elif counts and words[0] in totals:
                totals[words[0]] += 1024 * int(words[1])
    return totals["Pss:"], totals["Rss:"]


async def write(runtime: Runtime, objects: ObjectStore, index_type: str) -> None:
    kind = KINDS[index_type]
    schema, vectors = schema_of(kind), vectors_of(kind)
    field = schema.fields[1]
    provided = {"index_type": index_type, "metric_type": kind.metric.value, **kind.params}
    resolved = resolve(validate_definition(provided, field), field)
    texts = pa.array([f"the text of row {row} and some more words" for row in range(ROWS)], pa.large_string())
    columns = {100: Column(np.arange(ROWS)), 101: Column(vectors), 102: Column(texts)}
    data = SegmentData(Batch(ROWS, columns), np.arange(1, ROWS + 1, dtype=np.uint64), None)
    position = SegmentDestination(1, "by-dev-rootcoord-dml_0_1v0", 7, 1, ORIGIN, "ab")
    entry = await write_segment(runtime, objects, data, schema, position)
    file = await write_file(runtime, objects, "index", list(build(resolved, vectors, 1)))
    params = {name: str(value) for name, value in resolved.params.items()}
    index = IndexFile(1, 101, index_type, kind.metric.value, file, params, file_version(index_type))
    print(msgspec.json.encode(msgspec.structs.replace(entry, indexes=(index,))).decode())


async def load_and_search(
    runtime: Runtime, objects: ObjectStore, entry: SegmentEntry, queries: np.ndarray
) -> tuple[SealedSegment, VectorIndex]:
    file = entry.indexes[0]
    kind = KINDS[file.resolved_type]
    segment = await open_segment(runtime, objects, entry, schema_of(kind))
    local = await open_local(runtime, objects, file.file) if is_disk_index(file.resolved_type) else None
    index = load(await map_verified(runtime, objects, file.file), local)
    for field_id in (100, 101, 102):
        segment.column(field_id)
    for start in range(0, len(queries), 8):
        index.search(queries[start : start + 8], 10, None, kind.thorough)
    if file.resolved_type in VECTORS_ON_DISK:
        return segment, index
    # Candidates are rescored from the column, unless the index is exact.
    exact = index if isinstance(index, ExactIndex) else None
    params = {} if exact is None else kind.thorough
    search_planned(exact, segment.vectors(101), VectorSearch(queries[:4], 5, kind.metric, params))
    return segment, index


async def main(directory: str, action: str, index_type: str) -> None:
    runtime = real_runtime(lambda name, error: None, cores=1)
    objects = await open_posix(runtime, directory + "/objects", lambda error: None)
    if action == "write":
        await write(runtime, objects, index_type)
        return
    queries = queries_of(KINDS[index_type])
    entry = msgspec.json.decode(sys.stdin.readline(), type=SegmentEntry)
    library()
    initialize_thread(1)
    pa.set_memory_pool(pa.system_memory_pool())  # as in a server; Arrow's own pool keeps freed pages
    # The first pass absorbs the libraries' own allocations; the second measures the segment.
    for _ in range(2):
        loaded = None
        gc.collect()
        release_memory()
        before = memory(directory)
        loaded = await load_and_search(runtime, objects, entry, queries)
    release_memory()
    if action == "hold":
        print("loaded", flush=True)
        sys.stdin.readline()
    after = memory(directory)
    print(json.dumps([footprint(entry), after[0] - before[0], after[1] - before[1]]), flush=True)
    if action == "hold":
        sys.stdin.readline()
    assert loaded is not None


if __name__ == "__main__":
    keep_heap_small()
    asyncio.run(main(*sys.argv[1:]))
