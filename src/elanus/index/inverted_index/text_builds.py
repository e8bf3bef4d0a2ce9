"""Decides which of a segment's indexes get compressed postings (`text_format`), and which two share one file.

If a text field has `enable_match`, its BM25 index is built from the text, with positions, and also serves as the
field's match index. The match index gets a file of its own only if the BM25 index is dropped, fails, or has the terms
of an earlier analyzer.

A merge takes the terms and positions of its rows from the postings of its inputs, if the current analyzer built them.
Rows are matched by their text, which needs no record of the merge. Terms that no remaining row has are left out.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.array_types import Uints32
from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.index.autoindex import Auto
from elanus.index.columns.sparse import PADDING, SparseVectors
from elanus.index.errors import as_build_error
from elanus.index.inverted_index.sparse_index import SparseInverted, SparseWand
from elanus.index.inverted_index.text_format import (
    COMPRESSED_VERSION,
    decode_occurrences,
    encode_occurrences,
    encode_term_vectors,
)
from elanus.index.scalars.text_index import WORDS, invert_texts, word_indexes
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import ROW_ADDRESSED_FORMAT, IndexFile, SegmentEntry
from elanus.model.types import Metric
from elanus.text.fields import blank_nulls, field_analyzer, is_matched
from elanus.text.hashing import hash_terms
from elanus.text.positions import Occurrences

INPUT_RATIO_MAX: Final = 1.5
"""The largest ratio (rows in a compaction's inputs) / (rows in a new segment) for reusing the inputs' text indexes.

Above it, as when a segment is split, tokenizing the new segment's texts again takes less memory.
"""


class InputPostings(NamedTuple):
    """The postings of a compaction's input segment, and a function that returns the texts they were built from."""

    data: memoryview
    read_texts: Callable[[], Column]


def has_full_text(schema: CollectionSchema) -> bool:
    """Return whether any field of the schema can have a BM25 index or a text match index."""
    return any(field.holds_terms or is_matched(field) for field in schema.fields)


def gets_compressed_postings(entry: SegmentEntry, definition: IndexDefinition) -> bool:
    """Return whether a segment (`entry`) stores an index (`definition`) in the format with compressed posting lists.

    Only the built-in full-text indexes use that format. They use it only in segments of a newer format version, because
    old releases can read the older segments but not compressed posting lists.
    """
    is_built_in = definition.index_type in (Auto.name, SparseInverted.name, SparseWand.name)
    is_full_text = definition.index_type == WORDS or (is_built_in and definition.metric_type == Metric.BM25)
    return is_full_text and entry.format_version >= ROW_ADDRESSED_FORMAT


def find_shared_match_index(
    entry: SegmentEntry, definition: IndexDefinition, schema: CollectionSchema
) -> IndexDefinition | None:
    """Return the text match index that can share one file with the BM25 index `definition`, or None.

    The answer applies to a file that is newly built for the segment `entry`.
    """
    field_id = definition.field_id
    if not gets_compressed_postings(entry, definition) or entry.lacks_output(field_id) or field_id in entry.skipped:
        return None
    functions = [function for function in schema.functions if definition.field_name in function.output_field_names]
    inputs = [name for function in functions if not function.has_joined_outputs for name in function.input_field_names]
    return next((index for index in word_indexes(schema) if index.field_name in inputs), None)


def without_shared(
    builds: Sequence[tuple[SegmentEntry, IndexDefinition]], schema: CollectionSchema
) -> list[tuple[SegmentEntry, IndexDefinition]]:
    """Return the index `builds` that are needed, leaving out those that another build makes redundant.

    A text match index needs no build if the same segment's BM25 index is being built, and that file will serve both.
    """
    provided = {
        (entry.segment_id, shared.index_id)
        for entry, definition in builds
        if (shared := find_shared_match_index(entry, definition, schema)) is not None
    }
    return [
        (entry, definition) for entry, definition in builds if (entry.segment_id, definition.index_id) not in provided
    ]


def find_reusable_postings(
    entry: SegmentEntry, inputs: Sequence[SegmentEntry], match_index_id: int
) -> list[tuple[SegmentEntry, IndexFile]]:
    """Return the text index files of a compaction's `inputs` from which its new segment, `entry`, can copy terms.

    Only files with compressed posting lists qualify. They must serve the text match index `match_index_id`, which
    ensures that the same analyzer built them. The result is empty if the inputs have far more rows than `entry`.
    """
    if sum(source.row_count for source in inputs) > INPUT_RATIO_MAX * entry.row_count:
        return []
    return [
        (source, file)
        for source in inputs
        for file in source.indexes
        if match_index_id in (file.index_id, file.match_index_id) and file.version == COMPRESSED_VERSION
    ]


def build_compressed_postings(
    index_type: str, field: FieldSchema, column: Column, inputs: Sequence[InputPostings] = ()
) -> Sequence[memoryview]:
    """Build a file of compressed postings from a column of term vectors or, with positions, from a column of texts.

    Texts that occur in `inputs` are not analyzed again. Raises IndexBuildError if the build fails.
    """
    with as_build_error(index_type):
        if field.data_type.is_vector:
            return encode_term_vectors(index_type, SparseVectors(column.values))
        occurrences = _invert(field, column, inputs)
        return encode_occurrences(index_type, occurrences, column.valid, field_analyzer(field).version)


def build_shared_postings(
    index_type: str, field: FieldSchema, stored: Column, texts: Column, inputs: Sequence[InputPostings]
) -> Sequence[memoryview]:
    """Build one index file from `texts` that serves both BM25 searches and text match filters.

    `stored` has the term frequency vectors that were computed when the rows were written. If tokenizing `texts` now
    gives other terms, as with another analyzer version, the result is empty. A BM25 index must agree with the stored
    terms, since only those are checked after an upgrade. Raises IndexBuildError if the build fails.
    """
    with as_build_error(index_type):
        occurrences = _invert(field, texts, inputs)
        if not np.array_equal(_sum_token_hashes(occurrences), _sum_stored_hashes(SparseVectors(stored.values))):
            return ()
        return encode_occurrences(index_type, occurrences, texts.valid, field_analyzer(field).version)


def _invert(field: FieldSchema, column: Column, inputs: Sequence[InputPostings]) -> Occurrences:
    """Return the rows and positions at which each term of a text column occurs.

    `inputs` are the indexes of the segments that a compaction merged. A text that one of them has is not tokenized
    again: its terms are copied from there.
    """
    if not inputs:
        return invert_texts(field, column)
    texts = blank_nulls(column)
    parts = []
    input_chunks = []
    for postings, read_texts in inputs:
        if (occurrences := decode_occurrences(postings, field_analyzer(field).version)) is not None:
            parts.append(occurrences)
            input_chunks.append(blank_nulls(read_texts()))
    input_texts = pa.chunked_array(input_chunks, texts.type)
    sources = np.array(pc.index_in(texts, value_set=input_texts).fill_null(-1), np.int64)  # Positions in `parts`.
    text_count = len(input_texts)
    del input_texts, input_chunks
    new_rows = np.flatnonzero(sources < 0)
    sources[new_rows] = text_count + np.arange(len(new_rows))
    if len(new_rows):
        parts.append(invert_texts(field, Column(texts.take(new_rows))))
    occurrences = Occurrences.merged(parts)
    del texts, parts
    return occurrences.take(sources)


def _sum_token_hashes(occurrences: Occurrences) -> Uints32:
    """Return a checksum of each row's text: the sum of the hashes of its tokens, modulo 2**32."""
    sums = np.zeros(occurrences.text_count, np.uint32)
    dimensions = hash_terms(occurrences.terms) % np.uint32(PADDING)
    np.add.at(sums, occurrences.texts, repeat_in_chunks(dimensions, np.diff(occurrences.starts).astype(np.int64)))
    return sums


def _sum_stored_hashes(vectors: SparseVectors) -> Uints32:
    dimensions, counts, offsets = vectors.read_entries()
    totals = np.zeros(len(dimensions) + 1, np.uint32)
    np.cumsum(dimensions * counts.astype(np.uint32), dtype=np.uint32, out=totals[1:])
    return np.diff(totals[offsets]).astype(np.uint32)
