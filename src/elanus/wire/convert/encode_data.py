"""Encodes the replies to writes and reads, assembling the bytes directly around the column payloads."""

from __future__ import annotations

import struct
from functools import cache
from typing import Final

import numpy as np

from elanus.model.requests import FieldHighlights, MutationReply, QueryReply, SearchReply
from elanus.wire.convert.encode_buckets import encode_buckets
from elanus.wire.convert.encode_fields import encode_element_indices, encode_field, encode_fields, encode_keys
from elanus.wire.proto import writer

_SUCCESS: Final = writer.chunk(1, b"")
_CACHED_ROW_NUMBERS: Final = 1 << 14
_ONE_BYTE_NUMBERS: Final = 1 << 7


def mutation(reply: MutationReply) -> bytes:
    """Encode the `MutationResult` of an insert, upsert or delete. The success index lists the rows written.

    `IDs` is always present, because clients read its members. It is empty for deletes, because pymilvus would otherwise
    return the keys instead of the count.
    """
    keys = b"" if reply.keys is None or not len(reply.keys) else encode_keys(reply.keys)
    parts = [_SUCCESS, writer.chunk(2, keys)]
    if reply.insert_count:
        written = reply.written
        parts.append(
            writer.chunk(3, row_numbers(reply.insert_count) if written is None else writer.packed_varints(written))
        )
    parts.append(writer.integer(6, reply.insert_count))
    parts.append(writer.integer(7, reply.delete_count))
    parts.append(writer.integer(8, reply.upsert_count))
    parts.append(writer.integer(9, reply.timestamp))
    return b"".join(parts)


def search(reply: SearchReply) -> bytes:
    """Encode `SearchResults`: the hits of all queries in flat arrays, delimited by `topks`."""
    counts = reply.counts
    inner: list[writer.Part] = [
        writer.integer(1, len(counts)),
        writer.integer(2, max(counts.tolist(), default=0)),
    ]
    for parts in encode_fields(reply.fields):
        inner += writer.wrap(3, parts)
    if len(reply.scores):
        inner += writer.wrap(4, [writer.raw(reply.scores, "<f4")])
        inner.append(writer.chunk(5, encode_keys(reply.keys)))
    if len(counts):
        inner.append(writer.chunk(6, writer.packed_varints(counts)))
    inner += [writer.chunk(7, name.encode()) for name in reply.output_fields]
    for one in reply.groups:
        # A single group-by field uses the original protobuf field, which older clients know.
        inner += writer.wrap(8 if len(reply.groups) == 1 else 17, encode_field(one.field, one.column))
    inner.append(writer.integer(9, reply.searched_row_count))
    if reply.iterator_token:
        bound = b"\x15" + struct.pack("<f", reply.iterator_last_bound)
        inner.append(writer.chunk(11, writer.text(1, reply.iterator_token) + bound))
    inner.append(writer.text(13, reply.primary_field))
    inner += [writer.chunk(14, _highlights(one)) for one in reply.highlights]
    if reply.elements is not None and len(reply.elements):
        inner += writer.wrap(15, [writer.chunk(1, writer.packed_varints(reply.elements))])
    inner += encode_buckets(reply.buckets)
    outer = [
        _SUCCESS,
        *writer.wrap(2, inner),
        writer.text(3, reply.collection),
        writer.integer(4, reply.session_timestamp),
    ]
    return b"".join(outer)


def _highlights(found: FieldHighlights) -> bytes:
    hits = [b"".join([writer.chunk(1, one.encode()) for one in fragments]) for fragments in found.fragments]
    return writer.text(1, found.field) + b"".join([writer.chunk(2, hit) for hit in hits])


def query(reply: QueryReply) -> bytes:
    """Encode `QueryResults`."""
    parts: list[writer.Part] = [_SUCCESS]
    for field in encode_fields(reply.fields):
        parts += writer.wrap(2, field)
    parts.append(writer.text(3, reply.collection))
    parts += [writer.chunk(4, name.encode()) for name in reply.output_fields]
    parts.append(writer.integer(5, reply.session_timestamp))
    parts.append(writer.text(6, reply.primary_field))
    if reply.element_places is not None:
        parts.append(encode_element_indices(7, reply.element_places))
    return b"".join(parts)


def row_numbers(count: int) -> bytes:
    """Return 0 to count - 1 as packed varints. Except for huge counts, this is a prefix of a cached constant."""
    if count > _CACHED_ROW_NUMBERS:
        return writer.packed_varints(np.arange(count))
    return _first_row_numbers()[: count + max(0, count - _ONE_BYTE_NUMBERS)]


@cache
def _first_row_numbers() -> bytes:
    return writer.packed_varints(np.arange(_CACHED_ROW_NUMBERS))
