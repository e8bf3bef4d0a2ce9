"""Decides which of a segment's indexes get compressed postings (`text_format`), and which two share one file.

The BM25 index of a text with `enable_match` is built from the text, with positions, so the segment needs no file for
its match index. If the BM25 index is dropped, fails, or has the terms of an earlier analyzer, that file is built.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from elanus.base.array_types import Uints32
from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.index.autoindex import Auto
from elanus.index.columns.sparse import PADDING, SparseVectors
from elanus.index.errors import as_build_error
from elanus.index.inverted_index.sparse_index import SparseInverted, SparseWand
from elanus.index.inverted_index.text_format import encode_occurrences, encode_term_vectors
from elanus.index.scalars.text_index import WORDS, invert_texts, word_indexes
from elanus.model.channel import hash_keys
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import ROW_ADDRESSED_FORMAT, SegmentEntry
from elanus.model.types import Metric
from elanus.text.fields import field_analyzer, is_matched
from elanus.text.positions import Occurrences


def has_full_text(schema: CollectionSchema) -> bool:
    """Return whether a field can have a BM25 or a match index."""
    return any(field.holds_terms or is_matched(field) for field in schema.fields)


def gets_compressed_postings(entry: SegmentEntry, definition: IndexDefinition) -> bool:
    """Return whether this is a built-in full-text index, and every node that reads the segment knows the format."""
    is_built_in = definition.index_type in (Auto.name, SparseInverted.name, SparseWand.name)
    is_full_text = definition.index_type == WORDS or (is_built_in and definition.metric_type == Metric.BM25)
    return is_full_text and entry.format_version >= ROW_ADDRESSED_FORMAT


def find_shared_match_index(
    entry: SegmentEntry, definition: IndexDefinition, schema: CollectionSchema
) -> IndexDefinition | None:
    """Return the match index that a new file of this index would serve too."""
    field_id = definition.field_id
    if not gets_compressed_postings(entry, definition) or entry.lacks_output(field_id) or field_id in entry.skipped:
        return None
    functions = [function for function in schema.functions if definition.field_name in function.output_field_names]
    inputs = [name for function in functions for name in function.input_field_names]
    return next((index for index in word_indexes(schema) if index.field_name in inputs), None)


def without_shared(
    builds: Sequence[tuple[SegmentEntry, IndexDefinition]], schema: CollectionSchema
) -> list[tuple[SegmentEntry, IndexDefinition]]:
    """Leave out the match indexes that another of these builds provides."""
    provided = {
        (entry.segment_id, shared.index_id)
        for entry, definition in builds
        if (shared := find_shared_match_index(entry, definition, schema)) is not None
    }
    return [
        (entry, definition) for entry, definition in builds if (entry.segment_id, definition.index_id) not in provided
    ]


def build_compressed_postings(index_type: str, field: FieldSchema, column: Column) -> Sequence[memoryview]:
    """Build the file from term vectors or, with positions, from texts. Raises IndexBuildError."""
    with as_build_error(index_type):
        if field.data_type.is_vector:
            return encode_term_vectors(index_type, SparseVectors(column.values))
        return encode_occurrences(index_type, invert_texts(field, column), column.valid, field_analyzer(field).version)


def build_shared_postings(index_type: str, field: FieldSchema, stored: Column, texts: Column) -> Sequence[memoryview]:
    """Build the file from the texts, or return no buffers unless their terms are the `stored` term vectors.

    They differ if the writer had another version of the analyzer. A BM25 index must agree with the stored terms, since
    only those are checked after an upgrade. Raises IndexBuildError.
    """
    with as_build_error(index_type):
        occurrences = invert_texts(field, texts)
        if not np.array_equal(_sum_token_hashes(occurrences), _sum_stored_hashes(SparseVectors(stored.values))):
            return ()
        return encode_occurrences(index_type, occurrences, texts.valid, field_analyzer(field).version)


def _sum_token_hashes(occurrences: Occurrences) -> Uints32:
    """Return each row's checksum: the sum of its tokens' dimensions, modulo 2**32."""
    sums, dimensions = np.zeros(occurrences.text_count, np.uint32), hash_keys(occurrences.terms) % np.uint32(PADDING)
    np.add.at(sums, occurrences.texts, repeat_in_chunks(dimensions, np.diff(occurrences.starts).astype(np.int64)))
    return sums


def _sum_stored_hashes(vectors: SparseVectors) -> Uints32:
    dimensions, counts, offsets = vectors.read_entries()
    totals = np.zeros(len(dimensions) + 1, np.uint32)
    np.cumsum(dimensions * counts.astype(np.uint32), dtype=np.uint32, out=totals[1:])
    return np.diff(totals[offsets]).astype(np.uint32)
