"""The registry of index types, and the validation of index definitions and search parameters.

A built-in type needs a module with an `IndexType` and an entry in `_FILE_TYPES` or `_OTHER_TYPES`; plug-in types come
from `extensions`. Milvus types that are not supported are listed by name, so that the error can say so.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from elanus.base.cache_miss import FileBlocks
from elanus.base.chunked_numpy import copy_to_heap
from elanus.base.errors import InvariantError
from elanus.base.runtime.interfaces import ReadFile
from elanus.index.autoindex import Auto, auto_metric
from elanus.index.columns.binary import BINARY_METRICS, BinFlat
from elanus.index.columns.minhash import check_signatures
from elanus.index.columns.vector_arrays import BINARY_LIST_METRICS, LIST_METRICS, MULTI_METRICS, MultiVectors
from elanus.index.contract import (
    BlockIndexType,
    Bools,
    ColdForm,
    DiskIndexType,
    Effort,
    FileIndexType,
    IndexType,
    ResolvedIndex,
    SearchParams,
    VectorIndex,
)
from elanus.index.declaration import DENSE_TYPES, FLOAT_METRICS, FLOAT_TYPES
from elanus.index.errors import IndexParameterError, IndexTypeNotServedError, SearchParameterError, as_build_error
from elanus.index.extensions import find_extension
from elanus.index.faiss_factory import FaissFactoryIndex
from elanus.index.file import read_trailer, split_nested, verify_trailer
from elanus.index.framing import FramedIndexType, strip_frame
from elanus.index.graphs.cagra import ITOPK_SIZE, GpuCagra
from elanus.index.graphs.cold_graph import ColdGraph
from elanus.index.graphs.column_graph import COLUMN_GRAPH_TYPES, COLUMN_GRAPH_VERSION
from elanus.index.graphs.diskann import DiskAnn
from elanus.index.graphs.hnsw import EF, Hnsw
from elanus.index.graphs.hnsw_quantized import HnswPq, HnswPrq, HnswSq
from elanus.index.inverted_file.ivf import IvfType
from elanus.index.inverted_file.ivf_binary import BinIvfFlat
from elanus.index.inverted_file.ivf_types import IvfFlat, IvfPq, IvfRabitq, IvfSq8
from elanus.index.inverted_file.scann import Scann
from elanus.index.inverted_index.minhash_lsh import MinHashLsh
from elanus.index.inverted_index.sparse_index import SparseInverted, SparseWand
from elanus.index.inverted_index.text_format import COMPRESSED_VERSION
from elanus.index.nullable import NullableIndex, build_nullable, is_nullable_index
from elanus.index.parameters import NumberParameter
from elanus.index.plugin_adapter import load_plugin_index
from elanus.index.post_filter import as_planning
from elanus.index.scalar_types import SCALAR_TYPES
from elanus.index.scalars.contract import ScalarIndex
from elanus.index.scalars.text_index import WORDS
from elanus.index.scan.flat import Flat
from elanus.index.scan_only import SCAN_ONLY, ScanOnlyIndex, build_scan_only, overflows
from elanus.index.sign_codes import SignCodes
from elanus.index.vector_array_calibration import add_calibration
from elanus.index.vector_array_index import (
    RETRIEVAL_ANN_RATIO,
    VectorArrayIndex,
    build_vector_array_index,
    is_vector_array_index,
)
from elanus.model.columns import Column
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.index import IndexDefinition
from elanus.model.metrics import find_metric_extension
from elanus.model.recall import TARGET_RECALL
from elanus.model.schema import FieldSchema
from elanus.model.segment import IndexFile
from elanus.model.types import DataType, Metric

INDEX_ROWS_MIN: Final = 1024
"""The fewest rows for which a segment gets an index file. Smaller segments are faster to scan."""
NULLABLE_VERSION_OFFSET: Final = 1000
"""The number added to the format version of an index file that omits null rows (`nullable`).

A release that cannot read such a file thus sees an unknown version, and rebuilds the index.
"""

_FILE_TYPES: Final[tuple[FileIndexType, ...]] = (
    Hnsw(),
    HnswSq(),
    HnswPq(),
    HnswPrq(),
    IvfFlat(),
    IvfSq8(),
    IvfPq(),
    IvfRabitq(),
    Scann(),
    BinIvfFlat(),
    MinHashLsh(),
    DiskAnn(),
    SparseInverted(),
    SparseWand(),
)
"""The built-in vector index types that build a file."""
_OTHER_TYPES: Final[tuple[IndexType, ...]] = (
    Auto(),
    FaissFactoryIndex(),
    GpuCagra(),
    Flat(),
    BinFlat(),
    *SCALAR_TYPES,
)
"""The scalar index types, and the vector index types that build no file or resolve to another type."""
OFFSET_CACHE: Final = "indexoffsetcache.enabled"
INDEX_TYPES: Final[Mapping[str, IndexType]] = {kind.name.upper(): kind for kind in (*_FILE_TYPES, *_OTHER_TYPES)}
_ALIASES: Final = {"MARISA-TRIE": "TRIE", "": "AUTOINDEX"}
_BY_FILE: Final = {kind.name: kind for kind in (*_FILE_TYPES, SignCodes())}
_SCALARS: Final = {kind.name: kind for kind in SCALAR_TYPES}
_POSTINGS_TYPES: Final = (SparseInverted.name, SparseWand.name, WORDS)

UNSUPPORTED_INDEX_TYPES: Final[Mapping[str, frozenset[DataType]]] = {"AISAQ": FLOAT_TYPES}
"""Unsupported index types, with the field types that each would accept."""
GPU_TYPES: Final = {"GPU_BRUTE_FORCE": Flat.name, "GPU_IVF_FLAT": IvfFlat.name, "GPU_IVF_PQ": IvfPq.name}
"""The index types that search on a GPU, which are refused, and their counterparts."""

_METRICS_OF: Final = {
    DataType.BINARY_VECTOR: BINARY_METRICS,
    DataType.SPARSE_FLOAT_VECTOR: frozenset({Metric.IP, Metric.BM25}),
    DataType.ARRAY_OF_VECTOR: MULTI_METRICS | FLOAT_METRICS,
    **dict.fromkeys(DENSE_TYPES, FLOAT_METRICS),
}
_VECTOR_LABELS: Final = {DataType.BINARY_VECTOR: "binary", DataType.INT8_VECTOR: "int"}
_RANGE_PARAMETERS: Final = tuple(
    NumberParameter(name, float("-inf"), float("inf")) for name in ("radius", "range_filter")
)


def find_index_type(name: str) -> IndexType:
    """Return the index type with this name, in any case. Raises IndexParameterError if there is none."""
    upper = name.upper()
    if upper in GPU_TYPES:
        raise IndexTypeNotServedError(
            f"invalid parameter[expected=valid index][actual=invalid index type: {name}]: "
            f"searches run on the CPU; use {GPU_TYPES[upper]}"
        )
    built_in = INDEX_TYPES.get(_ALIASES.get(upper, upper))
    if built_in is not None:
        return built_in
    if upper in UNSUPPORTED_INDEX_TYPES:
        raise IndexTypeNotServedError(f"index type {name} is not served yet")
    plugin = find_extension(upper)
    if plugin is not None:
        return plugin
    raise IndexParameterError(f"invalid parameter[expected=valid index][actual=invalid index type: {name}]")


def validate_definition(params: Mapping[str, str], field: FieldSchema) -> dict[str, str]:
    """Validate a CreateIndex request and return the parameters to store, with canonical type and metric.

    `params` is flat: `index_type`, `metric_type` and the build parameters together. Unknown keys are kept.
    """
    kind = _find_for(params.get("index_type", ""), field)
    stored = {**params, "index_type": kind.name}
    kind.check_field(stored, field)
    if field.data_type.is_vector:
        stored["metric_type"] = _checked_metric(kind, stored, field)
        if stored["metric_type"] == Metric.MHJACCARD:
            check_signatures(stored, field)
    if "dim" in stored and field.dimension and stored["dim"] != str(field.dimension):
        raise IndexParameterError(
            f"dimension mismatch, dimension in schema: {field.dimension}, dimension: {stored['dim']}"
        )
    check_index_properties(kind.name, stored)
    for parameter in kind.build_parameters:
        if parameter.name in stored:
            parameter.parse(stored[parameter.name])
    return stored


def ignored_build_parameters(stored: Mapping[str, str]) -> list[str]:
    """Return the keys of a validated index definition that its index type ignores.

    The list is empty for an index type that declares no build parameters.
    """
    declared = {parameter.name for parameter in find_index_type(stored["index_type"]).build_parameters}
    common = {"index_type", "metric_type", "dim", "mmap.enabled", "bm25_k1", "bm25_b", OFFSET_CACHE}
    return sorted(stored.keys() - declared - common) if declared else []


def plugin_fault(params: Mapping[str, str], field: FieldSchema) -> str:
    """Return why this process cannot use a stored index definition, such as a missing plug-in; "" if it can."""
    try:
        resolve(params, field)
    except (IndexParameterError, BadParameterError) as error:
        return error.message
    return ""


def resolve(params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
    """Return the concrete index that a stored definition builds."""
    return find_index_type(params.get("index_type", "")).resolve(params, field)


def validate_search(
    index_type: str, metric: Metric, params: Mapping[str, object], k: int | None = None
) -> dict[str, object]:
    """Validate and return the search parameters that the index type uses, dropping unknown keys.

    If `k` is given, the parameters must also suit that k. `index_type` is the name in the index definition; for
    AUTOINDEX, the caller adds the result of `validate_auto_search`. `radius` and `range_filter` are returned as floats.
    Raises SearchParameterError if a parameter is invalid.
    """
    kind = find_index_type(index_type)
    declared = (*kind.search_parameters, *_RANGE_PARAMETERS)
    checked: dict[str, object] = {
        parameter.name: parameter.check(params[parameter.name]) for parameter in declared if parameter.name in params
    }
    if isinstance(kind, GpuCagra) and ITOPK_SIZE.name in checked:
        checked.setdefault(EF.name, checked[ITOPK_SIZE.name])
    if metric.compares_lists and params.get(TARGET_RECALL) is None:
        with suppress(KeyError, SearchParameterError):  # Earlier releases accepted any value, also beside a target.
            checked[RETRIEVAL_ANN_RATIO.name] = RETRIEVAL_ANN_RATIO.check(params[RETRIEVAL_ANN_RATIO.name])
    if k is not None:
        kind.check_search(checked, k)
    _check_range(metric, checked)
    return checked


def validate_auto_search(
    definition: Mapping[str, str], field: FieldSchema, params: Mapping[str, object]
) -> dict[str, object]:
    """Return those of the search `params` that are valid for the type that an AUTOINDEX definition resolves to.

    The user did not choose that type, so nothing is rejected. An invalid value is dropped, and if a parameter such as
    `ef` is below k, the index raises it to k.
    """
    checked: dict[str, object] = {}
    for parameter in find_index_type(resolve(definition, field).index_type).search_parameters:
        with suppress(SearchParameterError):
            if parameter.name in params:
                checked[parameter.name] = parameter.check(params[parameter.name])
    return checked


def search_refusal(index_type: str, params: SearchParams, k: int) -> str:
    """Return the error message with which an index type rejects validated `params` for a top-k search, or ""."""
    try:
        find_index_type(index_type).check_search(params, k)
    except SearchParameterError as error:
        return error.message
    return ""


def build(resolved: ResolvedIndex, vectors: Any, threads: int, non_null: Bools | None = None) -> Sequence[memoryview]:
    """Build an index over `vectors` on up to `threads` cores, and return its file as consecutive buffers.

    `contract.FileIndexType` describes the forms of `vectors`. A build takes seconds per ten thousand rows.

    `non_null` marks the rows to index (None: all). It is ignored for vector arrays, which carry their own null mask,
    and for index types whose searches need no raw vectors.

    Raises IndexBuildError in place of any exception from the index type or its library, other than an ElanusError.
    """
    kind = _file_type(resolved.index_type)
    if resolved.index_type not in _BY_FILE:
        kind = FramedIndexType(kind)
    with as_build_error(resolved.index_type):
        if isinstance(kind, SignCodes):
            return kind.build(resolved, vectors, threads)
        if isinstance(vectors, MultiVectors):
            if resolved.metric in LIST_METRICS:
                file = build_vector_array_index(kind, resolved, vectors, threads)
                return add_calibration(file, vectors, load, threads)
            vectors, non_null = vectors.flat, vectors.non_null
        if not kind.answers_alone and overflows(resolved, vectors):
            return build_scan_only(resolved, *vectors.shape)
        if non_null is None or kind.answers_alone:
            return kind.build(resolved, vectors, threads)
        return build_nullable(kind, resolved, vectors, non_null, threads)


def build_scalar(definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
    """Build a scalar index and return its file as consecutive buffers. Raises IndexBuildError if the build fails."""
    kind = _SCALARS[resolve(definition.params, field).index_type]
    with as_build_error(kind.name):
        return kind.build(definition, field, column)


def is_scalar(index_type: str) -> bool:
    """Return whether `index_type` names a scalar index, which serves filters."""
    return index_type in _SCALARS


def load_scalar(index_type: str, data: memoryview, in_memory: bool = False) -> ScalarIndex:
    """Open a scalar index from a mapped file. Nothing is copied unless `in_memory` is set."""
    return _SCALARS[index_type].load(copy_to_heap(data) if in_memory else data)


def file_version(index_type: str, *, has_nulls: bool = False) -> int:
    """Return the current file version of an index type for a column with or without nulls; 0 if it has no files."""
    try:
        kind = _SCALARS.get(index_type) or _BY_FILE.get(index_type) or find_extension(index_type.upper())
    except IndexParameterError:
        return 0
    if kind is None:
        return 0
    omits_nulls = has_nulls and not is_scalar(index_type) and not answers_alone(index_type)
    return kind.file_version + (NULLABLE_VERSION_OFFSET if omits_nulls else 0)


def is_readable(file: IndexFile) -> bool:
    """Return whether this process can open an index file.

    It cannot if the file has another format version, older or newer, or its plug-in is missing. The segment is then
    searched without the index until it is rebuilt.
    """
    if file.version == COLUMN_GRAPH_VERSION and file.resolved_type in COLUMN_GRAPH_TYPES:
        return True
    version = file_version(file.resolved_type)
    return file.version in (version, version + NULLABLE_VERSION_OFFSET) or has_compressed_postings(file)


def has_compressed_postings(file: IndexFile) -> bool:
    """Return whether an index file holds postings in the compressed format of `inverted_index.text_format`."""
    return file.version == COMPRESSED_VERSION and file.resolved_type in _POSTINGS_TYPES


def has_learned_postings(file: IndexFile) -> bool:
    """Return whether an index file holds the plain postings of learned sparse vectors, in the current format."""
    is_postings = file.resolved_type in _POSTINGS_TYPES and file.metric_type == Metric.IP
    return is_postings and file.version == SparseInverted.file_version


def resident_bytes(index_type: str, file_bytes: int, params: Mapping[str, str]) -> int:
    """Estimate the memory that an index uses when loaded and searched; see `contract.FileIndexType`."""
    return (_SCALARS.get(index_type) or _file_type(index_type)).resident_bytes(file_bytes, params)


def streamed_build_bytes(resolved: ResolvedIndex, field: FieldSchema, row_count: int) -> int | None:
    """Estimate the bytes of memory for an index build that streams the mapped vectors; None if it cannot stream."""
    kind = _BY_FILE.get(resolved.index_type)
    if not isinstance(kind, IvfType) or field.data_type is not DataType.FLOAT_VECTOR or field.nullable:
        return None
    return kind.build_bytes(row_count, field.dimension, resolved.params)


def builds_in_place(index_type: str) -> bool:
    """Return whether an index type's build may overwrite its input (`OwnVectors`).

    The default for plug-ins is False.
    """
    return bool(getattr(_BY_FILE.get(index_type) or find_index_type(index_type), "builds_in_place", False))


def starts_from_base(index_type: str) -> bool:
    """Return whether this index type can be built by updating the index of an older segment, instead of from scratch.

    The default for plug-ins is False.
    """
    return bool(getattr(_BY_FILE.get(index_type) or find_index_type(index_type), "starts_from_base", False))


def read_reusable_efforts(resolved: ResolvedIndex, parts: Sequence[memoryview]) -> tuple[Effort, ...]:
    """Return the calibrated search parameters in a new index file, for reuse when a similar segment is indexed.

    The result is empty unless the index is an IVF type. It is also empty if the calibration found that some k needs all
    rows to be rescored.
    """
    if not isinstance(_BY_FILE.get(resolved.index_type), IvfType):
        return ()
    trailer = read_trailer(parts[-1])
    if all(point.candidates < trailer.row_count for point in trailer.efforts):
        return trailer.efforts
    return ()


def answers_alone(index_type: str) -> bool:
    """Return whether searches with an index of this type can do without the field's raw vectors."""
    return index_type not in _SCALARS and _file_type(index_type).answers_alone


def load(data: memoryview, file: ReadFile | None = None, in_memory: bool = False) -> VectorIndex:
    """Open a vector index from a mapped file. Nothing is copied unless `in_memory` is set.

    `file` is a handle to the same file if it is local, for types that read on demand. Raises CorruptedError if `data`
    is not an index file.
    """
    trailer = read_trailer(data)
    kind = _file_type(trailer.index_type)

    def open_own(inner: memoryview) -> VectorIndex:
        if file is not None and isinstance(kind, DiskIndexType):
            return kind.load_with(inner, file, in_memory)
        return kind.load(copy_to_heap(inner) if in_memory else inner)

    def open_one(inner: memoryview) -> VectorIndex:
        if trailer.index_type in _BY_FILE:
            return open_own(inner)
        return load_plugin_index(trailer.index_type, partial(open_own, strip_frame(inner)))

    if SCAN_ONLY in trailer.params:
        return ScanOnlyIndex(trailer, len(data))
    if is_vector_array_index(trailer) and not isinstance(kind, SignCodes):
        return VectorArrayIndex(data, open_one)
    if is_nullable_index(trailer):
        return NullableIndex(data, open_one)
    return open_one(data)


def has_blocks(index: IndexFile) -> bool:
    """Return whether an index file can be opened before it is downloaded, so that searches fetch blocks on demand."""
    if index.code_bytes:
        return True
    if index.resolved_type in _POSTINGS_TYPES:
        return has_compressed_postings(index) or has_learned_postings(index)
    return isinstance(_SCALARS.get(index.resolved_type) or _file_type(index.resolved_type), BlockIndexType)


def open_blocks(index: IndexFile, data: memoryview, blocks: FileBlocks) -> VectorIndex | ScalarIndex | ColdForm:
    """Open an index from a file of which only the trailer is verified. `has_blocks(index)` must be true.

    Raises CorruptedError and CacheMissError, and so may the index's searches.
    """
    if index.code_bytes:
        return ColdGraph(data, blocks, load)
    if is_scalar(index.resolved_type) or has_compressed_postings(index):
        kind = _SCALARS.get(index.resolved_type) or _file_type(index.resolved_type)
        assert isinstance(kind, BlockIndexType)
        opened: VectorIndex | ScalarIndex = kind.open_blocks(data, blocks)
        return opened
    return open_vector_blocks(data, blocks)


def open_vector_blocks(data: memoryview, blocks: FileBlocks) -> VectorIndex:
    """Open a vector index from a memory-mapped file that may be only partly downloaded and checksummed.

    The metadata at the end of the file must be verified already. `blocks` verifies other parts before they are read. So
    this call and later searches may raise CorruptedError, or CacheMissError for a part that is not downloaded.
    """
    trailer = read_trailer(data)
    if is_nullable_index(trailer):
        inner, _ = split_nested(data, trailer)
        blocks.verify(len(inner), len(data))
        verify_trailer(inner, blocks.verify)
        return NullableIndex(data, lambda inner: open_vector_blocks(inner, blocks))
    kind = _file_type(trailer.index_type)
    if SCAN_ONLY in trailer.params or is_vector_array_index(trailer) or not isinstance(kind, BlockIndexType):
        blocks.verify(0, len(data))
        return load(data)
    open_index: Callable[[], VectorIndex] = partial(kind.open_blocks, strip_frame(data), blocks)
    if trailer.index_type in _BY_FILE:
        return open_index()
    return load_plugin_index(trailer.index_type, open_index)


def open_as_missing(data: memoryview) -> VectorIndex | None:
    """Return a placeholder for the index file `data`, which failed to load. Searches with it use brute force.

    Return None for an index over vector arrays.
    """
    trailer = read_trailer(data)
    if is_vector_array_index(trailer):
        return None
    return ScanOnlyIndex(trailer, len(data))


def reads_whole_column(index: VectorIndex | ScalarIndex | ColdForm) -> bool:
    """Return whether the whole vector column must be checksummed before the index's fastest search can run.

    Such a search may read any vector, and does not check the ones that it reads.
    """
    return isinstance(index, ColdGraph) or as_planning(index).reads_whole_column


def is_disk_index(index_type: str) -> bool:
    """Return whether an index of this type is read from disk on demand."""
    return isinstance(_file_type(index_type), DiskIndexType)


def _find_for(name: str, field: FieldSchema) -> IndexType:
    """Return the index type `name`, for an index on `field`. Raises IndexParameterError if there is none.

    If Elanus does not support the type and it would not suit the field either, the error reports the unsuitable field.
    """
    fitting = UNSUPPORTED_INDEX_TYPES.get(name.upper())
    if fitting is not None and field.data_type not in fitting:
        raise IndexParameterError(f"data type {field.data_type.label} can't build with this index {name}")
    return find_index_type(name)


def _file_type(name: str) -> FileIndexType:
    kind = _BY_FILE.get(name) or find_extension(name.upper())
    if kind is None:
        raise InvariantError(f"index type {name} has no file")
    return kind


def metrics_of(kind: IndexType, data_type: DataType) -> frozenset[Metric]:
    """Return the metrics that an index type supports for a vector type."""
    return kind.metrics & _METRICS_OF.get(data_type, kind.metrics)


def _checked_metric(kind: IndexType, params: Mapping[str, str], field: FieldSchema) -> str:
    requested = params.get("metric_type", "").upper()
    if not requested:
        if kind.name != "AUTOINDEX":
            raise IndexParameterError("metric type not set for vector index")
        return auto_metric(field).value
    is_binary = field.vector_type is DataType.BINARY_VECTOR
    if field.data_type is DataType.ARRAY_OF_VECTOR and (requested in LIST_METRICS or is_binary):
        return _checked_list_metric(requested, field)
    if requested not in Metric.__members__ and find_metric_extension(requested) is not None:
        return _checked_extension(kind, requested, field)
    if requested == Metric.BM25 and field.data_type is DataType.SPARSE_FLOAT_VECTOR and not field.holds_terms:
        raise IndexParameterError("only BM25 Function output field support BM25 metric type")
    if requested != Metric.BM25 and field.holds_terms:
        raise RequestError(f"index metric type of BM25 function output field must be BM25, got {requested}")
    if requested not in metrics_of(kind, field.data_type):
        if field.data_type is DataType.SPARSE_FLOAT_VECTOR:
            raise IndexParameterError("only IP&BM25 is the supported metric type for sparse index")
        if requested in _METRICS_OF.get(field.data_type, frozenset()):
            supported = " ".join(sorted(metrics_of(kind, field.data_type)))
            raise IndexParameterError(f"metric type {requested} not found or not supported, supported: [{supported}]")
        label = _VECTOR_LABELS.get(field.data_type, "float")
        raise IndexParameterError(f"{label} vector index does not support metric type: {params['metric_type']}")
    return requested


def _checked_list_metric(metric: str, field: FieldSchema) -> str:
    """Return `metric` if it fits the element type of the vector array `field`. Raises IndexParameterError otherwise."""
    is_binary = field.vector_type is DataType.BINARY_VECTOR
    if is_binary:
        supported = BINARY_LIST_METRICS | {Metric.HAMMING, Metric.JACCARD}
    else:
        supported = MULTI_METRICS | FLOAT_METRICS
    if metric not in supported:
        raise IndexParameterError(
            f"metric type {metric} not found or not supported, supported: [{' '.join(sorted(supported))}]"
        )
    if field.element_nullable:
        raise IndexParameterError(
            f"metric type {metric} compares whole lists, and those of {field.name} may have nulls: use L2, IP or COSINE"
        )
    return metric


def _checked_extension(kind: IndexType, metric: str, field: FieldSchema) -> str:
    """Return the plug-in metric `metric` if the index type and field allow it, and else raise IndexParameterError.

    The field must hold dense vectors. FLAT allows any such metric, and other index types only those that they declare.
    """
    if field.data_type not in DENSE_TYPES:
        raise IndexParameterError(f"metric type {metric} compares dense vectors, not {field.data_type.label}")
    if metric not in kind.metrics and not isinstance(kind, Flat):
        raise IndexParameterError(
            f"metric type {metric} comes from another package, and index type {kind.name} does not support "
            "it: use FLAT or an index type of that package"
        )
    return metric


def check_index_properties(index_type: str, params: Mapping[str, str]) -> None:
    """Validate the index properties that can be altered: `mmap.enabled` and `indexoffsetcache.enabled`.

    Raises IndexParameterError if this index type does not allow their values.
    """
    if "mmap.enabled" in params:
        check_mmap(index_type, params["mmap.enabled"])
    keeps_rows = params.get(OFFSET_CACHE, "false").lower()
    if keeps_rows not in ("true", "false"):
        raise IndexParameterError(f"invalid {OFFSET_CACHE} value: {params[OFFSET_CACHE]}, expected: true, false")
    if keeps_rows == "true" and find_index_type(index_type).name != "BITMAP":
        raise IndexParameterError(f"only bitmap index support {OFFSET_CACHE} now")


def check_mmap(index_type: str, value: str) -> None:
    """Raise `IndexParameterError` unless `value` is a valid setting of `mmap.enabled` for `index_type`."""
    kind = find_index_type(index_type)
    if value.lower() not in ("true", "false"):
        raise IndexParameterError(f"invalid mmap.enabled value: {value}, expected: true, false")
    if value.lower() == "true" and not kind.supports_mmap:
        raise IndexParameterError(f"index type {kind.name} does not support mmap")


def _check_range(metric: Metric, params: SearchParams) -> None:
    radius = params.get("radius")
    range_filter = params.get("range_filter")
    if not isinstance(radius, float) or not isinstance(range_filter, float):
        return
    if metric.larger_is_better and range_filter <= radius:
        raise SearchParameterError(
            f"metric type ({metric}), range_filter({range_filter:g}) must be greater than radius({radius:g})"
        )
    if not metric.larger_is_better and range_filter >= radius:
        raise SearchParameterError(
            f"metric type ({metric}), range_filter({range_filter:g}) must be less than radius({radius:g})"
        )
