"""The IVF index types, which differ in how they encode the vectors in a list.

IVF_FLAT: IVF over the raw vectors. Narrow types such as float16 keep their stored precision.

IVF_SQ8: IVF with 8-bit scalar quantization between the minimum and maximum of each dimension.

IVF_PQ: IVF with each vector's residual product-quantized into `m` subvectors of `nbits` bits.

See Jégou, Douze, Schmid 2011, "Product quantization for nearest neighbor search", section IV.

IVF_RABITQ: one bit per dimension of the randomly rotated vector, plus two factors that nearly unbias the score.

See Gao, Long 2024, "RaBitQ: quantizing high-dimensional vectors with a theoretical error bound". Rows are scored in
blocks from in-register lookup tables (fast scan): a hundred times faster than one by one, with the same recall.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.base.cache_miss import FileBlocks
from elanus.index.contract import ResolvedIndex, SearchParams, VectorIndex
from elanus.index.declaration import FLOAT_TYPES, LIST_TYPES
from elanus.index.errors import IndexParameterError
from elanus.index.inverted_file.ivf import NLIST, NPROBE, TRAIN_SEED, IvfIndex, IvfSpec, IvfType
from elanus.index.inverted_file.list_ranges import UnverifiedLists
from elanus.index.parameters import IntegerParameter, Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import (
    PQ_NITER,
    REFINE,
    REFINE_K,
    check_product_code,
    code_bits,
    quantizer,
    quiet_clustering,
    refine_type,
    with_native_quantizer,
)
from elanus.model.schema import FieldSchema

FLOAT_NS: Final = 0.15
"""The cost of scanning one float32 value in an IVF_FLAT list, in nanoseconds."""
FLAT_CODE_NS: Final = 0.13
"""The cost of scanning one value of a narrower type, such as float16, in an IVF_FLAT list, in nanoseconds."""


class PlainListsType(IvfType):
    """The base class of IVF types that store each list contiguously, so that a search fetches only its lists."""

    def open_blocks(self, data: memoryview, blocks: FileBlocks) -> VectorIndex:
        """Open an IVF index of whose file only some blocks may be in the local cache.

        Each list is fetched and checksummed when a search first scans it. Cost estimates include the time to fetch it.
        """
        unverified = UnverifiedLists.find(data, blocks.verify)
        index = self.load(data)
        if unverified is not None and isinstance(index, IvfIndex):
            unverified.blocks = blocks
            index.unverified = unverified
        else:
            blocks.verify(0, len(data))
        return index


class IvfFlat(PlainListsType):
    """The IVF_FLAT index type."""

    name = "IVF_FLAT"
    data_types = FLOAT_TYPES | LIST_TYPES

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the settings of the index to build. Its lists keep the field's own precision, such as float16."""
        return with_native_quantizer(super().resolve(params, field), field)

    def is_coded(self, params: Mapping[str, Setting]) -> bool:
        """Return whether the lists store a type smaller than float32, such as float16.

        Such lists count as quantized, because vectors that were normalized for COSINE are rounded to fit the type.
        """
        return "code" in params

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return dimension * (FLAT_CODE_NS if "code" in params else FLOAT_NS)

    def empty(self, lists: IvfSpec) -> Any:
        """Create an untrained faiss index that stores float32, or scalar codes of the field's narrower type."""
        faiss = library()
        if "code" not in lists.params:
            return faiss.IndexIVFFlat(lists.quantizer, lists.dimension, lists.count, lists.metric)
        code = quantizer(str(lists.params["code"]))
        return faiss.IndexIVFScalarQuantizer(lists.quantizer, lists.dimension, lists.count, code, lists.metric, False)


SQ8_CODE_NS: Final = 0.15
"""The cost of scanning one dimension of an SQ8 code, in nanoseconds."""


class IvfSq8(PlainListsType):
    """The IVF_SQ8 index type."""

    name = "IVF_SQ8"

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return dimension * SQ8_CODE_NS

    def code_bytes(self, dimension: int, params: Mapping[str, Setting]) -> int:
        return dimension

    def empty(self, lists: IvfSpec) -> Any:
        """Create an untrained faiss IVF index that quantizes each dimension to 8 bits.

        It encodes the vectors themselves instead of their residuals from the centroid, so scoring only has to decode.
        """
        code = quantizer("SQ8")
        return library().IndexIVFScalarQuantizer(
            lists.quantizer, lists.dimension, lists.count, code, lists.metric, False
        )


PART_NS: Final = 2.5
"""The cost of scanning one subvector of a PQ code, in nanoseconds."""
LIST_SHARE_NS: Final = 2.0
"""IVF_PQ's setup cost for scanning a list, averaged over the rows of the list, in nanoseconds per row."""


class IvfPq(PlainListsType):
    """The IVF_PQ index type."""

    name = "IVF_PQ"
    build_parameters = (NLIST, IntegerParameter("m", 1, 65536), IntegerParameter("nbits", 1, 24, 8))

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Require `m`, which must divide the dimension."""
        super().check_field(params, field)
        if "m" not in params:
            raise IndexParameterError("param 'm' not exist in json")
        check_product_code(self.built(params), field)

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return int(params["m"]) * PART_NS + LIST_SHARE_NS

    def code_bytes(self, dimension: int, params: Mapping[str, Setting]) -> int:
        return int(params["m"]) * int(params["nbits"]) // 8 + 1

    def fit_parameters(self, params: dict[str, Setting], row_count: int) -> dict[str, Setting]:
        """Return the build parameters with `nlist` and `nbits` reduced to what `row_count` rows can train."""
        return super().fit_parameters(params, row_count) | {"nbits": code_bits(params["nbits"], row_count)}

    def training_rows_min(self, params: Mapping[str, Setting]) -> int:
        """Return the fewest rows that can train the product quantizer: one for each of its centroids."""
        return int(2 ** int(params["nbits"]))

    def empty(self, lists: IvfSpec) -> Any:
        """Create an untrained faiss index that stores PQ codes of each vector's residual from its centroid."""
        parts = int(lists.params["m"])
        bits = int(lists.params["nbits"])
        index = library().IndexIVFPQ(lists.quantizer, lists.dimension, lists.count, parts, bits, lists.metric)
        quiet_clustering(index.pq.cp)
        index.pq.cp.niter = PQ_NITER
        return index


BIT_NS: Final = 0.03
"""The cost of scanning one bit of a RaBitQ code, in nanoseconds."""
ROW_NS: Final = 4.0
"""The fixed cost of scanning one row of an IVF_RABITQ list, in nanoseconds."""
BLOCK_ROWS: Final = 32
"""The number of rows in one of faiss's fast-scan blocks."""
FACTOR_BYTES: Final = 16
"""An upper bound on the bytes that a RaBitQ code needs beyond one bit per dimension."""


class IvfRabitq(IvfType):
    """The IVF_RABITQ index type."""

    name = "IVF_RABITQ"
    build_parameters = (NLIST, REFINE, refine_type())
    search_parameters = (
        NPROBE,
        IntegerParameter("rbq_bits_query", 0, 8, 0),
        IntegerParameter("rbq_query_bits", 0, 8, 0),
        REFINE_K,
    )

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return dimension * BIT_NS + ROW_NS

    def code_bytes(self, dimension: int, params: Mapping[str, Setting]) -> int:
        return dimension // 8 + FACTOR_BYTES

    def resident_bytes(self, file_bytes: int, params: Mapping[str, str]) -> int:
        """Estimate the index's memory as twice its file, since faiss copies the lists out of the mapping."""
        return 2 * file_bytes

    def empty(self, lists: IvfSpec) -> Any:
        """Create an untrained faiss index: a random rotation followed by lists of binary codes."""
        faiss = library()
        bits = faiss.IndexIVFRaBitQFastScan(
            lists.quantizer, lists.dimension, lists.count, lists.metric, BLOCK_ROWS, True, 1
        )
        rotation = faiss.RandomRotationMatrix(lists.dimension, lists.dimension)
        rotation.init(TRAIN_SEED)
        return faiss.IndexPreTransform(rotation, bits)

    def search_parameters_of(self, nprobe: int, chosen: Any, params: SearchParams) -> Any:
        """Return faiss's search parameters, including `rbq_bits_query`: the bits per dimension of the quantized query.

        A value of 0 selects the highest precision that faiss's scan offers. Milvus's user guide calls the parameter
        `rbq_query_bits`. `chosen` is a faiss selector of the passing rows, or None for all.
        """
        requested = params.get("rbq_bits_query", params.get("rbq_query_bits", 0))
        bits = requested if isinstance(requested, int) else 0
        return library().IVFRaBitQSearchParameters(nprobe=nprobe, sel=chosen, qb=bits)
