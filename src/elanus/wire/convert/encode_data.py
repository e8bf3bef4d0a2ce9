"""Encodes the replies to writes and reads, assembling the bytes directly around the column payloads."""

from __future__ import annotations

import struct
from functools import cache, lru_cache
from typing import Final

import numpy as np

from elanus.model.requests import FieldHighlights, MutationReply, QueryReply, SearchReply
from elanus.wire.convert.encode_buckets import encode_buckets
from elanus.wire.convert.encode_fields import encode_element_indices, encode_field, encode_fields, encode_keys
from elanus.wire.proto import writer
from elanus.wire.proto.messages import messages

_SUCCESS: Final = writer.chunk(1, b"")
_CACHED_ROW_NUMBERS: Final = 1 << 14
_CACHED_PARTS_MAX: Final = 256
_CACHED_CHARACTERS_MAX: Final = 4096
_ONE_BYTE_NUMBERS: Final = 1 << 7


def mutation(reply: MutationReply) -> bytes:
    """Encode the `MutationResult` of an insert, upsert or delete. The success index lists the rows written.

    `IDs` is always present, because clients read its members. It is empty for deletes, because pymilvus would otherwise
    return the keys instead of the count.
    """
    keys = b"" if reply.keys is None else encode_keys(reply.keys)
    parts = [_SUCCESS, writer.chunk(2, keys)]
    if reply.insert_count:
        written = reply.written
        parts.append(
            writer.chunk(3, row_numbers(reply.insert_count) if written is None else writer.packed_varints(written))
        )
    parts.append(writer.integer(6, reply.insert_count))
    parts.append(writer.integer(7, reply.delete_count))
    parts.append(writer.integer(8, reply.upsert_count))
    if reply.timestamp:
        parts.append(messages().MutationResult(timestamp=reply.timestamp).SerializeToString())
    return b"".join(parts)


def search(reply: SearchReply) -> bytes:
    """Encode `SearchResults`: the hits of all queries in flat arrays, delimited by `topks`."""
    counts = reply.counts.tolist()
    head, topks = _single_counts(counts[0]) if len(counts) == 1 else _counts(reply.counts)
    inner: list[writer.Part] = [head]
    if reply.fields:
        for parts in encode_fields(reply.fields):
            inner += (writer.header(3, sum(map(len, parts))), *parts)
    if len(reply.scores):
        scores, keys = reply.scores.astype("<f4", copy=False).tobytes(), encode_keys(reply.keys)
        inner += (writer.header(4, len(scores)), scores, writer.header(5, len(keys)), keys)
    inner += (topks, _encode_outputs(7, reply.output_fields))
    for one in reply.groups:
        # A single group-by field uses the original protobuf field, which older clients know.
        inner += writer.wrap(8 if len(reply.groups) == 1 else 17, encode_field(one.field, one.column))
    inner.append(writer.integer(9, reply.searched_row_count))
    if reply.iterator_token:
        bound = b"\x15" + struct.pack("<f", reply.iterator_last_bound)
        inner.append(writer.chunk(11, writer.text(1, reply.iterator_token) + bound))
    if reply.recalls is not None:
        inner.append(writer.chunk(12, reply.recalls.astype("<f4").tobytes()))
    inner.append(_names(13, (reply.primary_field,)))
    for found in reply.highlights:
        inner.append(writer.chunk(14, _highlights(found)))
    if reply.elements is not None and len(reply.elements):
        inner += writer.wrap(15, [writer.chunk(1, writer.packed_varints(reply.elements))])
    if reply.buckets:
        inner += encode_buckets(reply.buckets)
    tail = _names(3, (reply.collection,)), writer.integer(4, reply.session_timestamp)
    return b"".join((_SUCCESS, writer.header(2, sum(map(len, inner))), *inner, *tail))


def _counts(counts: np.ndarray) -> tuple[bytes, bytes]:
    """Encode the number of queries with `top_k`, and `topks`."""
    head = writer.integer(1, len(counts)) + writer.integer(2, int(counts.max(initial=0)))
    return head, writer.chunk(6, writer.packed_varints(counts)) if len(counts) else b""


@lru_cache(maxsize=_CACHED_PARTS_MAX)
def _single_counts(count: int) -> tuple[bytes, bytes]:
    return _counts(np.array([count]))


@lru_cache(maxsize=_CACHED_PARTS_MAX)
def _names(number: int, names: tuple[str, ...]) -> bytes:
    """Encode a string field once for each name that is not empty."""
    return b"".join([writer.text(number, name) for name in names])


def _encode_outputs(number: int, names: tuple[str, ...]) -> bytes:
    """Like `_names`, for names that the client has chosen. Long ones stay out of the cache."""
    encode = _names if sum(map(len, names)) <= _CACHED_CHARACTERS_MAX else _names.__wrapped__
    return encode(number, names)


def _highlights(found: FieldHighlights) -> bytes:
    hits = [b"".join([writer.chunk(1, one.encode()) for one in fragments]) for fragments in found.fragments]
    return writer.text(1, found.field) + b"".join([writer.chunk(2, hit) for hit in hits])


def query(reply: QueryReply) -> bytes:
    """Encode `QueryResults`."""
    parts: list[writer.Part] = [_SUCCESS]
    for field in encode_fields(reply.fields):
        parts += (writer.header(2, sum(map(len, field))), *field)
    parts += (
        _names(3, (reply.collection,)),
        _encode_outputs(4, reply.output_fields),
        writer.integer(5, reply.session_timestamp),
        _names(6, (reply.primary_field,)),
    )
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
