"""Restores segments from a backup or another store into a new collection.

Data and index files are copied unchanged under new keys. Only `$deleted_at` may change, so that the segment shows what
a read at the restore timestamp would have seen: deletion vectors and delete files are applied, later deletes are
undone, and rows written later are hidden permanently. If that only adds deletes, they may go to a new deletion vector
instead, so that the scalar file is copied unchanged too.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec
import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import Position
from elanus.model.segment import DeletionVector, FileRef, IndexFile, SegmentEntry, TextFile
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.objects import paths
from elanus.objects.block_checksums import add_block_checksums
from elanus.objects.checksums import WHOLE_BYTES_MAX
from elanus.objects.store import Content, size_of
from elanus.segment.deletes import Deletes, RowDeletes, Timestamps, never_deleted, rows_hit
from elanus.segment.formats.deletion_vectors import decode_deletion_vector, encode_deletion_vector
from elanus.segment.formats.files import ScalarFile, replace_deleted_at
from elanus.segment.formats.key_index import STORED_BYTES_MIN, add_key_index
from elanus.segment.formats.storage import SegmentDestination
from elanus.segment.pk_index import find_rows

HIDDEN: Final = 1
"""A `deleted_at` that hides a row from every read."""


class FileCopier(Protocol):
    """Copies files from the source of a restore to the destination store."""

    async def read(self, file: FileRef) -> bytes | memoryview:
        """Return the file's verified bytes. Raises CorruptedError or ObjectNotFoundError."""
        ...

    async def write(self, key: str, data: Content) -> FileRef:
        """Store a new file."""
        ...

    async def copy(self, file: FileRef, key: str) -> FileRef:
        """Copy a file to another key, verifying its checksum."""
        ...


@dataclass(frozen=True, slots=True)
class SourceShard:
    """The shard that a restored segment comes from.

    It has the primary key's field id, the restore timestamp, and the content of each delete file with the log position
    that the file covers.
    """

    primary_id: int
    timestamp: int
    deletes: Sequence[tuple[Position, Deletes]]

    def marks(self, scalars: ScalarFile, entry: SegmentEntry, vectors: Sequence[RowDeletes] = ()) -> Timestamps:
        """Return each row's `deleted_at` as of the restore timestamp."""
        folded = scalars.deleted_at()
        marks = never_deleted(scalars.row_count) if folded is None else folded
        for vector in vectors:
            marks[vector.rows] = vector.timestamps
        for through, deletes in self.deletes:
            if through > entry.deletes_through and len(deletes):
                found = find_rows(scalars.column(self.primary_id).values, deletes.keys.values)
                hit = rows_hit(deletes, found, entry, scalars.timestamps_at)
                marks[hit.rows] = np.minimum(marks[hit.rows], hit.timestamps)
        marks[marks > np.uint64(self.timestamp)] = TIMESTAMP_MAX
        if entry.timestamp_min > self.timestamp:
            marks[:] = HIDDEN
        elif entry.timestamp_max > self.timestamp:
            marks[scalars.timestamps() > np.uint64(self.timestamp)] = HIDDEN
        return marks


async def restore_segment(
    runtime: Runtime,
    carrier: FileCopier,
    entry: SegmentEntry,
    origin: SourceShard,
    destination: SegmentDestination,
    index_ids: Mapping[int, int],
    *,
    may_write_vector: bool = False,
) -> SegmentEntry | None:
    """Copy a segment to `destination` and return its new entry, or None if it has no visible row.

    `index_ids` maps the old ids of the indexes to copy to their new ids.
    """
    data = await carrier.read(entry.scalars)
    vector_files = [await carrier.read(one.file) for one in entry.deletion_vectors]
    deleted, added, changed = await runtime.compute.run_io(
        _mark_deleted, data, vector_files, entry, origin, may_write_vector
    )
    if len(deleted.rows) + len(added.rows) == entry.row_count:
        return None
    directory = paths.segment_directory(
        destination.collection_id, destination.vchannel, destination.segment_id, destination.token
    )
    key = paths.scalars(directory)
    scalars = await (carrier.copy(entry.scalars, key) if changed is None else carrier.write(key, changed))
    vectors = {
        field_id: await carrier.copy(file, paths.vector(directory, field_id))
        for field_id, file in entry.vectors.items()
    }
    texts = {
        field_id: tuple(
            [await _texts(carrier, one, paths.texts(directory, field_id, at)) for at, one in enumerate(files)]
        )
        for field_id, files in entry.texts.items()
    }
    indexes = [
        await _index(carrier, index, directory, destination.token, index_ids[index.index_id])
        for index in entry.indexes
        if index.index_id in index_ids
    ]
    deletion_vectors = (await _write_vector(runtime, carrier, added, destination),) if len(added.rows) else ()
    return msgspec.structs.replace(
        entry,
        segment_id=destination.segment_id,
        partition_id=destination.partition_id,
        deletes_through=destination.deletes_through,
        scalars=scalars,
        vectors=vectors,
        indexes=tuple(indexes),
        texts=texts,
        deleted_count=len(deleted.rows),
        deleted_until=int(deleted.timestamps.max(initial=0)),
        deleted_since=_deleted_since(deleted, origin),
        deletion_vectors=deletion_vectors,
        staged={},
        staged_at=0,
    )


def _deleted_since(deleted: RowDeletes, origin: SourceShard) -> int:
    """Return the oldest delete's timestamp, or 0. Hidden rows count as deleted at the restore timestamp."""
    if not len(deleted.rows):
        return 0
    return int(deleted.timestamps[deleted.timestamps != HIDDEN].min(initial=origin.timestamp))


async def _write_vector(
    runtime: Runtime, carrier: FileCopier, deletes: RowDeletes, destination: SegmentDestination
) -> DeletionVector:
    key = paths.deletion_vector(
        destination.collection_id, destination.vchannel, destination.segment_id, destination.token
    )
    return DeletionVector(
        through=destination.deletes_through,
        row_count=len(deletes.rows),
        timestamp_max=int(deletes.timestamps.max()),
        timestamp_min=int(deletes.timestamps.min()),
        file=await carrier.write(key, await runtime.compute.run_io(encode_deletion_vector, [deletes])),
    )


def _mark_deleted(
    data: bytes | memoryview,
    vector_files: Sequence[bytes | memoryview],
    entry: SegmentEntry,
    origin: SourceShard,
    may_write_vector: bool,
) -> tuple[RowDeletes, RowDeletes, Content | None]:
    """Return the deletes in the scalar file, those for a deletion vector, and the file or None if it is unchanged."""
    scalars = ScalarFile(data, entry.scalars.key)
    files = zip(vector_files, entry.deletion_vectors, strict=True)
    vectors = [decode_deletion_vector(content, vector, entry.row_count) for content, vector in files]
    marks, before = origin.marks(scalars, entry, vectors), scalars.deleted_at()
    deleted = RowDeletes.of_marks(marks)
    folded, no_deletes = RowDeletes.of_marks(before), RowDeletes.of_marks(None)
    added = deleted.without([folded])
    fits_vector = may_write_vector and HIDDEN not in added.timestamps
    if np.array_equal(marks[folded.rows], folded.timestamps) and (fits_vector or not len(added.rows)):
        return folded, added, None
    file: Content = memoryview(replace_deleted_at(data, marks if len(deleted.rows) else None))
    keys = scalars.column(origin.primary_id)
    if keys.nbytes >= STORED_BYTES_MIN or scalars.included:
        file = add_key_index(file, keys.values, scalars.included)
    elif size_of(file) <= WHOLE_BYTES_MAX:
        return deleted, no_deletes, file
    return deleted, no_deletes, add_block_checksums(file)[0]


async def _texts(carrier: FileCopier, texts: TextFile, key: str) -> TextFile:
    return msgspec.structs.replace(texts, file=await carrier.copy(texts.file, key))


async def _index(carrier: FileCopier, index: IndexFile, directory: str, token: str, index_id: int) -> IndexFile:
    key = paths.index(directory, index_id, token, index.resolved_type)
    return msgspec.structs.replace(index, index_id=index_id, file=await carrier.copy(index.file, key))
