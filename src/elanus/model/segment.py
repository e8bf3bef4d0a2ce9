"""Sealed segment metadata and the shard manifest that lists it.

The manifest is the source of truth for a shard's sealed data: one immutable object, referenced by a pointer key in the
meta store that is updated by compare-and-set. The shard's view at position n is determined by a manifest M and n: M's
segments, the growing rows with M.flushed_through < position <= n, and all deletes up to n.

A flush seals all of the shard's rows and deletes up to one position, so `flushed_through` is a single position for rows
and deletes in all partitions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from elanus.model.channel import ORIGIN, Position

ROW_ADDRESSED_FORMAT: Final = 4
"""The format of a segment whose wide strings and JSON are read by row, and of a manifest or backup that names one."""
COMMIT_TIMESTAMP_FORMAT: Final = 5
"""The format of a manifest or backup with an import that is dated by its commit, or with deletes by a filter."""
RANGE_CHARACTERS_MAX: Final = 64
"""Strings in min/max statistics are truncated to this length."""


class FileRef(msgspec.Struct, frozen=True):
    """An object written once: key, length in bytes, CRC-32 of its content."""

    key: str
    size_bytes: int
    checksum: int


class TextFile(msgspec.Struct, frozen=True):
    """A file of TEXT values, one per row; see `segment.formats.text_files`.

    `unpacked_bytes` is their uncompressed size, or 0 if the file is not compressed.
    """

    file: FileRef
    text_count: int
    unpacked_bytes: int = 0

    @property
    def text_bytes(self) -> int:
        """The in-memory size of the values."""
        return self.unpacked_bytes or self.file.size_bytes


class IndexFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A built index of one segment.

    `resolved_type` is the concrete type behind AUTOINDEX, and `version` is that type's file format version. A BM25
    index may also serve as the text match index `match_index_id` of its function's input, `match_field_id`.
    """

    index_id: int
    field_id: int
    resolved_type: str
    metric_type: str
    file: FileRef
    params: dict[str, str] = {}
    version: int = 1
    match_index_id: int | None = None
    match_field_id: int | None = None
    code_bytes: int = 0
    """The size of the codes in a graph's file that serve searches until the rest of it is cached."""
    two_bit_bytes: int = 0
    """The size of the codes that a graph walks only when the node's files exceed its memory."""
    walked_bytes: int = 0
    """If a graph leaves its vectors to the column, the size of the links and codes that it then reads."""
    device: str = ""
    """The GPU that linked the graph, if one did."""

    @property
    def searched_bytes(self) -> int:
        """The size of what searches in memory read of the file."""
        return self.file.size_bytes - self.code_bytes - self.two_bit_bytes


class ValueRange(msgspec.Struct, frozen=True, array_like=True):
    """Min/max statistics of a scalar field in a segment. Both are None if the field has only nulls."""

    lowest: bool | int | float | str | None
    highest: bool | int | float | str | None
    has_null: bool


class Region(msgspec.Struct, frozen=True, array_like=True):
    """Bounding spheres that together contain all of a segment's vectors of one field.

    `codes` holds the concatenated sphere centres, quantized to one int8 per dimension, each to be multiplied by its
    entry in `scales`. Per sphere, `radii` is the largest distance from the centre, `cosines` the lowest cosine
    similarity to the centre, and `counts` the number of vectors.

    `order_id` identifies the `Cells` that the rows were partitioned by, or is 0 if they were not. This segment covers
    `first_cell` to `last_cell`.
    """

    codes: bytes = b""
    scales: tuple[float, ...] = ()
    radii: tuple[float, ...] = ()
    cosines: tuple[float, ...] = ()
    counts: tuple[int, ...] = ()
    order_id: int = 0
    first_cell: int = 0
    last_cell: int = 0


class Cells(msgspec.Struct, frozen=True):
    """A partition of a vector space into cells, ordered so that consecutive cells are close to each other.

    A vector belongs to the cell with the nearest centre. `centres` holds the concatenated float32 centres.
    """

    order_id: int
    dimension: int
    centres: bytes


class DeletionVector(msgspec.Struct, frozen=True):
    """A file of `row_count` deleted rows of one segment; see `segment.formats.deletion_vectors`.

    No delete in it has a position above `through` or a timestamp above `timestamp_max`. `timestamp_min` is that of the
    oldest; 0 if not recorded.
    """

    through: Position
    row_count: int
    timestamp_max: int
    file: FileRef
    timestamp_min: int = 0


class StagedOutputs(msgspec.Struct, frozen=True):
    """A vector file with a function's outputs for the next `row_count` rows of a segment, which a rewrite takes over.

    A row is null if it needs no output or the function cannot compute one.
    """

    row_count: int
    file: FileRef


class SkippedRows(msgspec.Struct, frozen=True):
    """The rows of a segment for which a function could not compute its output: their number, and the first keys."""

    row_count: int
    keys: tuple[str, ...]


class RefusedBuild(msgspec.Struct, frozen=True):
    """A data node has refused `needed_bytes` of memory to build this index for a segment of `segment_bytes`."""

    index_id: int
    segment_bytes: int
    needed_bytes: int

    @property
    def memory_ratio(self) -> float:
        """The build's memory per byte of the segment."""
        return self.needed_bytes / self.segment_bytes


def common_fingerprints(parts: Sequence[Mapping[int, str]]) -> dict[int, str]:
    """Return the fingerprints of analyzers, by output field id, that one or more sets of rows all have."""
    return {
        field_id: version
        for field_id, version in parts[0].items()
        if all(part.get(field_id) == version for part in parts)
    }


class SegmentEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One immutable sealed segment: rows of one partition, sorted by primary key.

    - `deletes_through`: every delete of the shard up to this position has been applied, by dropping the row or by
      recording the delete's timestamp in the `deleted_at` column or in one of the `deletion_vectors`.
    - `scalars`: a Parquet file of all non-vector columns plus `timestamp` and `deleted_at`.
    - `vectors`: an Arrow IPC file per field id. `texts`: the value files of each TEXT field.
    - `scalar_bytes`: the decoded size of the scalar columns; 0 if not recorded.
    - `clustered_by`: the field by which rows were partitioned across segments; 0 if none.
    - `bytes_max`: the size limit requested of a compaction, which later merges respect; 0 if none. Up to 0.9.0, a
      lack of memory set it too.
    - `unfilled`: function output fields that are not yet backfilled in some rows. `staged`: by field id, the outputs
      that have been computed so far, from the first row on. A null in any other output field is final (`skipped`).
    - `ranges`: min/max statistics by scalar field id, for pruning. A field without them may hold any value.
    - `regions`: bounding spheres of a vector clustering key, for pruning searches.
    - `deleted_count`: the rows that are marked in `deleted_at`; 0 if not recorded. `deleted_until`: the newest mark.
      `deleted_since`: the oldest; 0 if not recorded.
    - `scalar_field_ids`: the fields whose values are in the scalar file; empty if not recorded.
    - `large_field_ids`: the scalar fields whose space is worth a rewrite if they are dropped.
    - `field_bytes`: the decoded size of each scalar field whose values vary in size; empty if not recorded.
    - `analyzers`: by function output field, the fingerprint of the analyzer that made its terms, or with whose terms it
      was last compared. If they differed, the field is `unfilled` too.
    - `timestamp_min`, `timestamp_max`: if they are equal, that is each row's timestamp, whatever the scalar file says.
      So the commit of an import dates its rows without rewriting them.
    - `staged_at`: the start of that import, from which deletes by key apply to the rows; 0 for other segments.
      For an import that replaces rows, it is the commit.
    """

    segment_id: int
    partition_id: int
    row_count: int
    schema_version: int
    deletes_through: Position
    timestamp_min: int
    timestamp_max: int
    scalars: FileRef
    vectors: dict[int, FileRef] = {}
    indexes: tuple[IndexFile, ...] = ()
    scalar_bytes: int = 0
    clustered_by: int = 0
    bytes_max: int = 0
    unfilled: tuple[int, ...] = ()
    ranges: dict[int, ValueRange] = {}
    regions: dict[int, Region] = {}
    texts: dict[int, tuple[TextFile, ...]] = {}
    deleted_count: int = 0
    deleted_until: int = 0
    large_field_ids: tuple[int, ...] = ()
    deletion_vectors: tuple[DeletionVector, ...] = ()
    field_bytes: dict[int, int] = {}
    staged: dict[int, tuple[StagedOutputs, ...]] = {}
    skipped: dict[int, SkippedRows] = {}
    deleted_since: int = 0
    scalar_field_ids: tuple[int, ...] = ()
    analyzers: dict[int, str] = {}
    format_version: int = 1
    """That of the scalar file, or 4 if the segment's full-text indexes are to have compressed postings."""
    staged_at: int = 0
    is_joined: bool = False
    """Whether the segment is beyond the usual size because of a join, not of a client's request. It only makes the
    segment's graphs walk further, so a release that drops the field loses no data."""
    refused_build: RefusedBuild | None = None
    """Why these rows were once divided, which limits the size of their merges (`compaction/sizing.py`). A release that
    drops the field only tries a merge again."""

    @property
    def deletable_after(self) -> int:
        """The timestamp up to which no delete applies to any row."""
        return self.staged_at or self.timestamp_min

    def with_fingerprints(self, analyzers: Mapping[int, str]) -> SegmentEntry:
        """Return the entry of a new segment, all of whose terms these analyzers have made."""
        filled = {field_id: version for field_id, version in analyzers.items() if not self.lacks_output(field_id)}
        return msgspec.structs.replace(self, analyzers=filled)

    def has_stale_terms(self, field_id: int) -> bool:
        """Return whether a function output field is known to hold the terms of another version of its analyzer."""
        return field_id in self.analyzers and field_id in self.unfilled

    def lacks_output(self, field_id: int) -> bool:
        """Return whether a function output field has yet to be backfilled."""
        return field_id in self.unfilled or field_id not in self.vectors

    def rescoring_file(self, index: IndexFile) -> FileRef | None:
        """Return the vector file that every search of a graph reads, unless the graph holds a copy."""
        vectors = self.vectors.get(index.field_id)
        if vectors is None or index.walked_bytes:
            return vectors
        return vectors if index.resolved_type == "HNSW" and index.searched_bytes < vectors.size_bytes else None

    def staged_rows(self, field_id: int) -> int:
        """Return the number of rows that a function's staged outputs cover."""
        return sum(one.row_count for one in self.staged.get(field_id, ()))

    @property
    def derived_files(self) -> list[FileRef]:
        """The files that can be computed again: indexes and staged outputs."""
        return [one.file for one in self.indexes] + [one.file for own in self.staged.values() for one in own]

    @property
    def deleted_total(self) -> int:
        """The rows that are deleted as of `deletes_through`."""
        return self.deleted_count + sum(vector.row_count for vector in self.deletion_vectors)

    @property
    def text_files(self) -> list[FileRef]:
        """The value files of all TEXT fields."""
        return [one.file for files in self.texts.values() for one in files]

    def text_bytes(self, field_id: int) -> int:
        """Return the in-memory size of a TEXT field's values; 0 for other fields."""
        return sum(one.text_bytes for one in self.texts.get(field_id, ()))

    @property
    def data_files(self) -> tuple[FileRef, ...]:
        """All files except indexes and deletion vectors."""
        return (self.scalars, *self.vectors.values(), *self.text_files)

    @property
    def size_bytes(self) -> int:
        """Total size of the data files, excluding indexes."""
        return sum(file.size_bytes for file in self.data_files)


class OpenImport(msgspec.Struct, frozen=True, omit_defaults=True):
    """An import in progress, whose segments are not yet visible to reads.

    `groups` are the numbers of the file groups imported so far. Deletes after the position `after` stay in the manifest
    until the import ends. `timestamp` is its start, that of a record after `after`; it is 0 until such a record exists.
    `commits_after` is set once it is about to commit, at a timestamp above this one. With `replaces_rows`, that
    commit also deletes the earlier rows of its keys.
    """

    job_id: int
    after: Position
    timestamp: int = 0
    groups: tuple[int, ...] = ()
    segments: tuple[SegmentEntry, ...] = ()
    commits_after: int = 0
    replaces_rows: bool = False


class DeleteFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """Deletes of the shard with after < position <= through, sorted by key.

    No delete is newer than `timestamp_max`; 0 if not recorded."""

    after: Position
    through: Position
    row_count: int
    file: FileRef
    timestamp_max: int = 0
    has_read_timestamps: bool = False
    """Whether some are deletes by a filter; see `segment.deletes`."""


class Manifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A shard's sealed state. `version` increases by one per commit; `token` identifies the commit uniquely."""

    vchannel: str
    collection_id: int
    version: int
    token: str
    term: int
    flushed_through: Position = ORIGIN
    timestamp_max: int = 0
    readable_from: int = 0
    intent_id: int = 0
    schema_version: int = 0
    segments: tuple[SegmentEntry, ...] = ()
    deletes: tuple[DeleteFile, ...] = ()
    dropped_partitions: tuple[int, ...] = ()
    imports: tuple[OpenImport, ...] = ()
    expired_us: int = 0
    """Rows whose per-row TTL had expired by this time may have been removed."""
    delete_periods: tuple[tuple[int, int], ...] = ()
    """Ascending (first, last) timestamps that cover the flushed deletes; see `nodes.streaming.retention`."""

    def segment(self, segment_id: int) -> SegmentEntry | None:
        return next((entry for entry in self.segments if entry.segment_id == segment_id), None)

    def open_import(self, job_id: int) -> OpenImport | None:
        """Return the import with this id if it is still in progress."""
        return next((one for one in self.imports if one.job_id == job_id), None)

    def may_gain_rows(self, timestamp: int) -> bool:
        """Return whether an import is about to commit, perhaps at or before this timestamp."""
        return any(0 < job.commits_after < timestamp for job in self.imports)

    @property
    def is_being_replaced(self) -> bool:
        """Whether an import that replaces rows is about to commit."""
        return any(job.commits_after and job.replaces_rows for job in self.imports)

    @property
    def deletion_vectors(self) -> list[DeletionVector]:
        """The deletion vectors of all segments. Those of a running import have none."""
        return [vector for entry in self.segments for vector in entry.deletion_vectors]

    @property
    def segment_format(self) -> int:
        """The newest format among the segments, including those of running imports, and the delete files."""
        if any(entry.staged_at for entry in self.segments) or any(file.has_read_timestamps for file in self.deletes):
            return COMMIT_TIMESTAMP_FORMAT
        if any(job.replaces_rows for job in self.imports):
            return COMMIT_TIMESTAMP_FORMAT
        imported = (entry for job in self.imports for entry in job.segments)
        return max((entry.format_version for entry in (*self.segments, *imported)), default=1)

    @property
    def files(self) -> tuple[FileRef, ...]:
        """All files that the manifest references."""
        named = [one.file for one in self.deletes] + [one.file for one in self.deletion_vectors]
        for entry in (*self.segments, *(entry for one in self.imports for entry in one.segments)):
            named += [*entry.data_files, *entry.derived_files]
        return tuple(named)
