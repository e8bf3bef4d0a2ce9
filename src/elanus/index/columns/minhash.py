"""MinHash signatures: binary vectors interpreted as sequences of 8-, 16-, 32- or 64-bit hash values.

MHJACCARD is the fraction of positions at which two signatures have the same value. It estimates the Jaccard similarity
of two sets, |a and b| / |a or b|. A signature is divided into equal bands, and two signatures that share a whole band
are likely near-duplicates (Leskovec, Rajaraman and Ullman, Mining of Massive Datasets, 3.4). A MINHASH_LSH search
returns only such rows, unless it asks for the nearest rows regardless of bands.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from elanus.index.columns.whole_query_scan import ScoredRows
from elanus.index.contract import Bytes, Floats, Rows, SearchParams
from elanus.index.errors import IndexParameterError
from elanus.index.parameters import INT32_MAX, ChoiceParameter, FlagParameter, IntegerParameter, Parameter
from elanus.model.schema import FieldSchema
from elanus.model.types import Metric

type Numbers = npt.NDArray[np.unsignedinteger[Any]]

FUNCTION_BITS: Final = 32
"""The width, in bits, of the hash values that the MinHash function produces."""
BITS: Final = ChoiceParameter(
    "mh_element_bit_width",
    ("8", "16", "32", "64"),
    "8",
    "param 'mh_element_bit_width' ({}) should be one of 8, 16, 32, 64",
)
BANDS: Final = IntegerParameter("mh_lsh_band", 1, INT32_MAX, 1)
RANKS_ALL: Final = FlagParameter("mh_search_with_jaccard", False)
"""The search parameter that ranks all rows, including rows that share no band with the query."""
LSH: Final = "MINHASH_LSH"
BLOCK_BYTES: Final = 1 << 20
"""The bytes of signatures that are compared at a time, few enough to stay in the CPU cache."""
NUMBER_NS: Final = 0.8
"""The cost of comparing one hash value, in nanoseconds per query. Measured on 100k rows of 128 values."""
ROW_NS: Final = 2.0
"""The fixed cost of comparing a query with one row, in nanoseconds. Measured on 100k rows of 128 hash values."""


def number_bits(params: Mapping[str, str], field: FieldSchema) -> int:
    """Return the bit width of the field's hash values according to an index definition."""
    default = str(FUNCTION_BITS) if field.holds_signatures else BITS.default or ""
    return int(BITS.parse(params.get(BITS.name, default)))


def check_signatures(params: Mapping[str, str], field: FieldSchema) -> None:
    """Raise `IndexParameterError` unless the definition's bit width and band count fit the field."""
    bits = number_bits(params, field)
    if field.holds_signatures and bits != FUNCTION_BITS:
        raise IndexParameterError(
            f"{BITS.name} must be {FUNCTION_BITS} for the output of a MinHash function, got {bits}"
        )
    if field.dimension % bits:
        raise IndexParameterError(f"dimension {field.dimension} is not a multiple of {BITS.name} {bits}")
    bands = BANDS.parse(params.get(BANDS.name, "1"))
    count = field.dimension // bits
    if count % bands:
        raise IndexParameterError(f"{BANDS.name} {bands} does not divide the {count} numbers of a signature")


def search_params(params: Mapping[str, str], field: FieldSchema, requested: SearchParams) -> dict[str, int]:
    """Return the parameters of one MinHash search: the bit width of the hash values, and the number of LSH bands.

    Both come from the index definition `params`. A band count of 0 makes the search rank all rows. The count is 0 if
    the index is not MINHASH_LSH, or if the user's parameters (`requested`) turn on `mh_search_with_jaccard`.
    """
    by_bands = params.get("index_type") == LSH and not requested.get(RANKS_ALL.name)
    return {BITS.name: number_bits(params, field), BANDS.name: int(params.get(BANDS.name, 1)) if by_bands else 0}


def numbers_of(vectors: Bytes, bits: int) -> Numbers:
    """View binary vectors as MinHash signatures: an array (n, hash values) of unsigned integers of `bits` bits."""
    return vectors.view(f"u{bits // 8}")


def share_of(equal_counts: npt.NDArray[Any], position_count: int) -> Floats:
    """Return MinHash estimates of Jaccard similarity: `equal_counts` matching hash values out of `position_count`."""
    return np.asarray(equal_counts / np.float32(position_count), np.float32)


@dataclass(frozen=True)
class Signatures:
    """A column of MinHash signatures, set up for one search. Implements `whole_query_scan.ScoredVectors`.

    If `band_count` is 0, any row can be a hit. Otherwise a row must equal the query in at least one whole LSH band.
    """

    numbers: Numbers
    band_count: int

    @classmethod
    def of(cls, vectors: Bytes, params: SearchParams) -> Signatures:
        """View binary vectors as signatures. `params` has the bit width and band count, as from `search_params`."""
        return cls(numbers_of(vectors, _whole(params, BITS)), _whole(params, BANDS))

    def __len__(self) -> int:
        return len(self.numbers)

    def cost_us(self, queries: np.ndarray) -> float:
        return len(queries) * (self.numbers.size * NUMBER_NS + len(self) * ROW_NS) / 1000

    def scored(self, query: np.ndarray, metric: Metric, rows: Rows | None) -> ScoredRows:
        """Score the rows in blocks that fit in the CPU cache."""
        query_values = query.view(self.numbers.dtype)
        chosen = np.arange(len(self)) if rows is None else rows
        equal_counts = np.empty(len(chosen), np.uint16)
        step = max(1, BLOCK_BYTES // query.nbytes)
        for start in range(0, len(chosen), step):
            block = slice(start, start + step)
            equal = self.numbers[block if rows is None else rows[block]] == query_values
            np.add.reduce(equal.view(np.uint8), axis=1, dtype=np.uint16, out=equal_counts[block])
        if self.band_count:
            width = len(query_values) // self.band_count
            matches = np.flatnonzero(equal_counts >= width)
            bands = (self.numbers[chosen[matches]] == query_values).reshape(len(matches), self.band_count, width)
            matches = matches[bands.all(axis=2).any(axis=1)]
            chosen = chosen[matches]
            equal_counts = equal_counts[matches]
        return ScoredRows(chosen, share_of(equal_counts, len(query_values)))


def _whole(params: SearchParams, parameter: Parameter) -> int:
    value = params[parameter.name]
    assert isinstance(value, int)
    return value
