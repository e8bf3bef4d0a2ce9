"""The HNSW links of an interim graph, over the SQ8 codes of a column's first rows.

Searches read a version of the links without a lock, so no version ever changes. To link more rows, the graph kernel
inserts them into a copy of the last version.

As in a stored graph, only the *originals* are linked: the first row with each vector. Without that rule, a column of
many copies lost 7 % of its hits. The other rows are chained to their original. No link leads to a null.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.chunked_numpy import distinct
from elanus.base.native.language import address_of
from elanus.index.calibrate import SPREAD_ROWS, offset_of
from elanus.index.contract import Bools, Floats, Rows
from elanus.index.duplicates import Hashes, hash_rows
from elanus.index.graphs.sq8_fitness import has_crowded_code
from elanus.index.native.builder import CHUNK_ROWS, LEVEL_SEED, Links, chain_copies, pack_bitmap, run_insertion
from elanus.index.native.graph import KERNEL, KERNEL_METRICS
from elanus.index.native.structs import BYTES, Graph, Insertion
from elanus.index.scan.faiss_kernels import run_build_step
from elanus.index.scan.growing_codes import GrowingCodes, prepare_blocks
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

DEGREE: Final = 18
"""HNSW's M: the number of a row's link slots on each upper level. Level 0 has twice as many."""
EF_CONSTRUCTION: Final = 128
"""HNSW's efConstruction: the candidate list size of the graph search that inserts a row.

On 80,000 embeddings, the recall@10 was 0.975 with a size of 64, 0.988 with 128, and 0.995 with 240.
"""
LEVELS_MAX: Final = 6
"""The most levels that a row may have, which suffice for tens of millions of rows.

The entry point gets all of them from the start, so it never has to change.
"""
ROW_BYTES: Final = 8 * DEGREE + 48
"""The approximate bytes per linked row, for its links and hashes, and its `offsets`, `levels` and `terms`."""

Levels = npt.NDArray[np.int32]


class RowIdentities(NamedTuple):
    """The hash (n,) of each row's vector, and which rows are `non_null` (n,)."""

    hashes: Hashes
    non_null: Bools

    @classmethod
    def of(cls, vectors: Vectors, non_null: Bools | None, metric: Metric, known: Hashes | None = None) -> RowIdentities:
        """Hash the rows of a column. `known` has the hashes of its first rows, which are not computed again."""
        parts = [] if known is None else [known]
        parts += map(hash_rows, prepare_blocks(vectors, metric, 0 if known is None else len(known)))
        return cls(np.concatenate(parts), np.ones(len(vectors), np.bool_) if non_null is None else non_null.copy())

    def find_originals(self) -> Rows:
        """Return, for each row, the first non-null row with the same vector. A null maps to itself."""
        originals = np.arange(len(self.hashes))
        rows = np.flatnonzero(self.non_null)
        ascending = np.sort(self.hashes[rows])
        if (ascending[1:] == ascending[:-1]).any():
            _, firsts, groups = np.unique(self.hashes[rows], return_index=True, return_inverse=True)
            originals[rows] = rows[firsts[groups]]
        return originals

    def count_originals(self) -> int:
        """Return the number of distinct non-null vectors."""
        return len(distinct(self.hashes[self.non_null]))

    def match(self, other: RowIdentities) -> Rows:
        """Return, for each row (n,), the number of the first row in `other` that has the same vector.

        The number is -1 if the row is null, repeats the vector of an earlier row, or has no match in `other`.
        """
        rows, other_rows = np.flatnonzero(self.non_null), np.flatnonzero(other.non_null)
        _, positions, other_positions = np.intersect1d(self.hashes[rows], other.hashes[other_rows], return_indices=True)
        matches = np.full(len(self.hashes), -1, np.int64)
        matches[rows[positions]] = other_rows[other_positions]
        return matches


@dataclass(frozen=True, eq=False, kw_only=True)
class InterimLinks:
    """The links of an in-memory HNSW graph over a column's first `len(levels)` rows, laid out as in `structs.Graph`.

    If several rows have the same vector, only the first is inserted into the graph. The others are duplicates.

    - `slots`: the links without duplicates. Insertions use these.
    - `walked_slots`: the same links, plus a chain from each row to its duplicates. Searches use these. An insertion
      would break the chains.
    - `skipped`: the bitmap of duplicates and null rows, or None if there are none.
    """

    identities: RowIdentities
    levels: Levels
    offsets: Rows
    entry: int
    slots: npt.NDArray[np.int32]
    walked_slots: npt.NDArray[np.int32]
    skipped: np.ndarray | None = None
    origin: Floats
    """The mean row (dim,), which is subtracted from rows when they are linked by inner product. Zero if not needed."""
    terms: Floats
    """A precomputed part of each row's distances to other rows, such as its squared norm for L2, with shape (n,)."""
    grid: tuple[float, float]
    """The SQ8 quantizer's midpoint and step size with which `terms` and `code_hashes` were computed."""
    code_hashes: Hashes = field(default_factory=lambda: np.empty(0, np.uint64))
    """The hash of each row's SQ8 code."""

    def __len__(self) -> int:
        return len(self.levels)

    @property
    def size_bytes(self) -> int:
        chained_bytes = 0 if self.walked_slots is self.slots else self.walked_slots.nbytes
        return ROW_BYTES * len(self) + chained_bytes

    def has_crowded_code(self) -> bool:
        """Return whether so many different vectors share an SQ8 code that some would get no incoming link."""
        hashes, non_null = self.identities
        return has_crowded_code(self.code_hashes[non_null], hashes[non_null], DEGREE)

    def describe_walk(self, row_count: int) -> tuple[dict[str, float], object]:
        """Return the `structs.Graph` fields that let the compiled code search these links, and an object to keep alive.

        The fields contain addresses of memory that the object owns. `row_count` is the number of rows to search,
        including those that have no links yet.
        """
        fields = self._describe() | {"links": address_of(self.walked_slots), "row_count": row_count}
        fields["unlinked_count"] = row_count - len(self)
        if self.skipped is None:
            return fields, self
        skipped = np.zeros(row_count // 64 + 1, np.int64)
        skipped[: len(self.skipped)] = self.skipped
        return fields | {"copies": address_of(skipped)}, (self, skipped)

    def _describe(self) -> dict[str, float]:
        return {
            "links": address_of(self.slots),
            "offsets": address_of(self.offsets),
            "degree": DEGREE,
            "entry": self.entry,
            "top_level": int(self.levels[self.entry]) - 1,
            "row_count": len(self),
        }


def extend_links(
    before: InterimLinks | None, codes: GrowingCodes, vectors: Vectors, non_null: Bools | None
) -> InterimLinks | None:
    """Return a copy of the links `before` (None: no links) that covers all `vectors`.

    Returns None if all rows are null, or if a code is crowded. `codes` must cover the vectors, and the graph kernel
    must be ready.
    """
    start = 0 if before is None else len(before)
    identities = RowIdentities.of(vectors, non_null, codes.metric, None if before is None else before.identities.hashes)
    originals = identities.find_originals()
    is_linked = identities.non_null & (originals == np.arange(len(originals)))
    random = np.random.default_rng(LEVEL_SEED + start)
    levels = _draw_levels(random, is_linked[start:])
    new_rows = _order_for_insertion(random, start + np.flatnonzero(is_linked[start:]), levels[is_linked[start:]])
    if before is not None:
        levels = np.concatenate((before.levels, levels))
        links = _lay_out(identities, levels, before.entry, codes, before.origin, before)
        links.slots[: len(before.slots)] = before.slots
    elif len(new_rows):
        links = _lay_out(identities, levels, int(new_rows[0]), codes, _choose_origin(vectors, is_linked, codes.metric))
        new_rows = new_rows[1:]
    else:
        return None
    if links.has_crowded_code():
        return None
    _run_kernel(links, codes, vectors, {"rows": new_rows}, EF_CONSTRUCTION)
    return _chain(links, originals, is_linked)


def move_links(
    before: InterimLinks, new_rows: Rows, codes: GrowingCodes, vectors: Vectors, identities: RowIdentities
) -> InterimLinks:
    """Return HNSW links for `vectors`, by adapting the links `before` of another column with mostly the same rows.

    `new_rows` maps each old row to its new number, or to -1 if it is removed. At least one row must remain. Links to
    removed rows are replaced, and new rows are inserted. The compiled graph code (`KERNEL`) must be loaded.
    """
    originals = identities.find_originals()
    is_linked = identities.non_null & (originals == np.arange(len(originals)))
    random = np.random.default_rng(LEVEL_SEED)
    levels = _draw_levels(random, is_linked)
    old_rows = np.flatnonzero(new_rows >= 0)
    moved_rows = new_rows[old_rows]
    levels[moved_rows] = before.levels[old_rows]
    entry = int(moved_rows[levels[moved_rows].argmax()])
    links = _lay_out(identities, levels, entry, codes, before.origin)
    base = Graph.packed(**before._describe())
    _run_kernel(links, codes, vectors, {"rows": old_rows, "base": base, "levels": before.levels, "new_rows": new_rows})
    is_new = is_linked.copy()
    is_new[moved_rows] = False
    inserted_rows = _order_for_insertion(random, np.flatnonzero(is_new), levels[is_new])
    _run_kernel(links, codes, vectors, {"rows": inserted_rows}, EF_CONSTRUCTION)
    return _chain(links, originals, is_linked)


def _draw_levels(random: np.random.Generator, is_linked: Bools) -> Levels:
    """Draw a random number of HNSW levels for each row.

    A row that is not linked gets one level, which holds its link to the next row with the same vector.
    """
    levels = np.minimum(1 - np.log1p(-random.random(len(is_linked))) / math.log(DEGREE), LEVELS_MAX)
    return np.where(is_linked, levels, 1).astype(np.int32)


def _order_for_insertion(random: np.random.Generator, rows: Rows, levels: Levels) -> Rows:
    """Return the rows sorted by descending number of `levels`, and otherwise in random order."""
    order = random.permutation(len(rows))
    return rows[order[np.argsort(-levels[order], kind="stable")]]


def _choose_origin(vectors: Vectors, is_linked: Bools, metric: Metric) -> Floats:
    rows = np.flatnonzero(is_linked)
    offset = offset_of(vectors.take(rows[:: math.ceil(len(rows) / SPREAD_ROWS)]), metric)
    return np.zeros(vectors.dimension, np.float32) if offset is None else offset


def _lay_out(
    identities: RowIdentities,
    levels: Levels,
    entry: int,
    codes: GrowingCodes,
    origin: Floats,
    before: InterimLinks | None = None,
) -> InterimLinks:
    """Return an `InterimLinks` in which no row has a link yet. `levels` has each row's number of HNSW levels.

    The precomputed parts of distances (`terms`) and the hashes of the codes are filled in. They are copied from
    `before` for the rows that it has, unless the quantizer has changed since.
    """
    levels[entry] = LEVELS_MAX
    offsets = np.concatenate(([0], np.cumsum((levels + 1) * DEGREE, dtype=np.int64)))
    slots = np.full(int(offsets[-1]), -1, np.int32)
    grid = codes.middle, codes.step
    terms = np.empty(len(levels), np.float32)
    code_hashes = np.empty(len(levels), np.uint64)
    start = 0
    if before is not None and before.grid == grid:
        start = len(before)
        terms[:start] = before.terms
        code_hashes[:start] = before.code_hashes
    code_hashes[start:] = hash_rows(codes.buffer[start : len(levels)])
    new_terms = terms[start:]
    packed_graph = Graph.packed(**_describe_codes(codes, start), row_count=len(new_terms), terms=address_of(new_terms))
    KERNEL.entries["fill_terms"](packed_graph, origin)
    return InterimLinks(
        identities=identities,
        levels=levels,
        offsets=offsets,
        entry=entry,
        slots=slots,
        walked_slots=slots,
        origin=origin,
        terms=terms,
        grid=grid,
        code_hashes=code_hashes,
    )


def _describe_codes(codes: GrowingCodes, start: int = 0) -> dict[str, float]:
    """Return the `structs.Graph` fields that describe the SQ8 codes of the rows from `start` on."""
    dimension = codes.buffer.shape[1]
    return {
        "rows": address_of(codes.buffer) + start * dimension,
        "encoding": BYTES,
        "row_bytes": dimension,
        "dimension": dimension,
        "metric": KERNEL_METRICS[codes.metric],
        "middle": codes.middle,
        "step": codes.step,
    }


def _run_kernel(
    links: InterimLinks, codes: GrowingCodes, vectors: Vectors, arrays: dict[str, np.ndarray], ef: int = 0
) -> None:
    """Insert or copy rows into `links` with the graph kernel, on one thread so that the result is reproducible.

    `arrays` maps fields of `structs.Insertion` to the arrays that they point to.
    """
    graph = Graph.packed(**links._describe(), **_describe_codes(codes), terms=address_of(links.terms))
    arrays = {"graph": graph, "levels": links.levels, "locks": np.zeros(len(links), np.uint8)} | arrays
    addresses = {name: address_of(array) for name, array in arrays.items()}
    insertion = Insertion.packed(**addresses, count=len(arrays["rows"]), chunk=CHUNK_ROWS, ef=ef)
    run_build_step(partial(run_insertion, insertion), vectors.values.nbytes)


def _chain(links: InterimLinks, originals: Rows, is_linked: Bools) -> InterimLinks:
    """Return `links` made ready for searches of a column that has duplicate vectors or null rows.

    Rows with the same vector are connected in a chain, so that a search that finds the first finds all. Duplicates and
    nulls are marked in `skipped`, so that the traversal does not visit them.
    """
    if is_linked.all():
        return links
    walked_slots = links.slots
    if (originals != np.arange(len(originals))).any():
        walked_slots = links.slots.copy()
        chain_copies(Links(walked_slots, links.offsets, 2 * DEGREE), originals)
    return replace(links, walked_slots=walked_slots, skipped=pack_bitmap(~is_linked))
