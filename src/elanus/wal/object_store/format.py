"""Format of the object-store WAL. A slot is one object: either batches of its term or a fence. Little-endian.

    slot    magic 8s | crc u32 | version u32 | kind u32 | batch_count u32
            | term u64 | first_sequence u64 | fence_term u64 | writer 16s        64 bytes
    data    one `wal.local.format` frame per batch, numbered first_sequence, first_sequence + 1, …
    fence   no body
    merged  `batch_count` times: sequence u64 | size u64 | a data slot, as it was stored under its own key

As in a WAL file, checksums are seeded with the slot's identity (pchannel, term, first sequence). `writer` is a unique
token of the open, so no two writers put the same bytes, and finding the same bytes proves that our own put succeeded.

A merged object (see `merger`) is not a slot, but has the same header. It and the data slots of a run that may be merged
have `MERGING_VERSION`, and all other slots `FORMAT_VERSION`. A term's head is text: the writer, a space, and the number
of batches in a run.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError
from elanus.model.channel import Position
from elanus.wal.local.format import FileName, encode_batch, frames, records_of
from elanus.wal.log import FormatError

if TYPE_CHECKING:
    from elanus.wal.log import Payload

FORMAT_VERSION: Final = 1
MERGING_VERSION: Final = 6
MAGIC: Final = b"ELANUSWS"
_HEADER: Final = struct.Struct("<8sIIIIQQQ16s")
HEADER_BYTES: Final = _HEADER.size
_CHECKED_FROM: Final = 12
_MERGED_ENTRY: Final = struct.Struct("<QQ")
_DATA, _FENCE, _MERGED = 0, 1, 2


class Key(NamedTuple):
    """The key of a slot within its pchannel. Compares in log order. Every chain starts at the root, (0, 0)."""

    term: int
    sequence: int


ROOT: Final = Key(0, 0)


class Run(NamedTuple):
    """The slots of one term with `start` <= key < `end`, of which the small ones may be merged into one object."""

    start: Key
    end: Key

    @classmethod
    def around(cls, key: Key, run_batches: int) -> Run:
        """Return the run of a slot, in a term whose runs have this many batches."""
        start = key.sequence - key.sequence % run_batches
        return cls(Key(key.term, start), Key(key.term, start + run_batches))


@dataclass(frozen=True, slots=True)
class Slot:
    """A stored slot. It holds batches if `fence_term` is 0."""

    key: Key
    batch_count: int
    fence_term: int
    writer: str
    data: memoryview
    name: str
    """The object from which it was read."""
    seed: int

    @property
    def is_fence(self) -> bool:
        """Whether the chain continues in another term."""
        return self.fence_term != 0

    @property
    def next(self) -> Key:
        """The key of the next slot in the chain."""
        if self.is_fence:
            return Key(self.fence_term, 0)
        return Key(self.key.term, self.key.sequence + self.batch_count)

    def count_records(self) -> int:
        """Count the records by the headers of the batches. Damage lowers the count, and `records` reports it."""
        return sum(frame.record_count for frame in frames(self.data, HEADER_BYTES, self.seed, verify=False))

    def records(self) -> list[tuple[Position, memoryview]]:
        """Verify and return all records with their positions. Raises CorruptedError."""
        found: list[tuple[Position, memoryview]] = []
        offset, sequence = HEADER_BYTES, self.key.sequence
        for frame in frames(self.data, HEADER_BYTES, self.seed):
            if (frame.term, frame.sequence) != (self.key.term, sequence):
                break
            found.extend(records_of(frame, self.data))
            offset, sequence = frame.end, sequence + 1
        if offset != len(self.data) or sequence != self.key.sequence + self.batch_count:
            raise CorruptedError(f"{self.name}: a batch is damaged at offset {offset}")
        return found


def encode_data(
    pchannel: str, key: Key, writer: str, batches: Sequence[Sequence[Payload]], version: int = FORMAT_VERSION
) -> list[bytes | memoryview]:
    """Encode a data slot as a list of buffers, without copying the records."""
    seed = FileName(*key).seed(pchannel)
    parts: list[bytes | memoryview] = [_header(seed, _DATA, len(batches), (key, 0), writer, version)]
    offset = HEADER_BYTES
    for number, records in enumerate(batches):
        frame, chunks = encode_batch(records, (key.term, key.sequence + number), offset, 0, seed)
        parts += chunks
        offset = frame.end
    return parts


def encode_fence(pchannel: str, key: Key, writer: str, fence_term: int) -> bytes:
    """Encode the fence that ends a term's slots and links to `fence_term`."""
    return _header(FileName(*key).seed(pchannel), _FENCE, 0, (key, fence_term), writer)


def encode_merged(pchannel: str, run: Run, slots: Mapping[Key, bytes]) -> bytes:
    """Encode a merged object from whole data slots."""
    parts = [_header(FileName(*run.start).seed(pchannel), _MERGED, len(slots), (run.start, 0), "", MERGING_VERSION)]
    for key, data in slots.items():
        parts += (_MERGED_ENTRY.pack(key.sequence, len(data)), data)
    return b"".join(parts)


def encode_head(writer: str, run_batches: int) -> bytes:
    """Encode a term's head."""
    return f"{writer} {run_batches}".encode()


def decode_head(data: bytes) -> int:
    """Return the number of batches in each run of a term, or 0 if its writer knew no runs."""
    run_batches = data.partition(b" ")[2]
    return int(run_batches) if run_batches.isdigit() else 0


def _header(
    seed: int, kind: int, count: int, identity: tuple[Key, int], writer: str, version: int = FORMAT_VERSION
) -> bytes:
    key, fence_term = identity
    packed = _HEADER.pack(MAGIC, 0, version, kind, count, *key, fence_term, writer.encode())
    return packed[:8] + struct.pack("<I", crc32(packed[_CHECKED_FROM:], seed)) + packed[_CHECKED_FROM:]


def decode_slot(pchannel: str, key: Key, name: str, data: bytes | memoryview) -> Slot:
    """Decode a slot without checking its batches. Raises CorruptedError, or FormatError for another version."""
    view = memoryview(data)
    seed = FileName(*key).seed(pchannel)
    kind, count, fence_term, writer = _decode_header(key, name, view, seed)
    if (kind == _FENCE) != (fence_term != 0) or (kind == _DATA) != (count != 0):
        raise CorruptedError(f"{name}: damaged")
    return Slot(key, count, fence_term, writer, view, name, seed)


def decode_merged(pchannel: str, run: Run, name: str, data: bytes) -> dict[Key, Slot]:
    """Decode the slots of a merged object without checking their batches. Raises like `decode_slot`."""
    view, offset = memoryview(data), HEADER_BYTES
    kind, count, _, _ = _decode_header(run.start, name, view, FileName(*run.start).seed(pchannel))
    slots = {}
    while offset + _MERGED_ENTRY.size <= len(view):
        sequence, size_bytes = _MERGED_ENTRY.unpack_from(view, offset)
        start = offset + _MERGED_ENTRY.size
        key, offset = Key(run.start.term, sequence), start + size_bytes
        slots[key] = decode_slot(pchannel, key, name, view[start:offset])
    if kind != _MERGED or len(slots) != count or offset != len(view):
        raise CorruptedError(f"{name}: damaged")
    return slots


def _decode_header(key: Key, name: str, view: memoryview, seed: int) -> tuple[int, int, int, str]:
    """Verify a header, and return its kind, count, fence term and writer."""
    if len(view) < HEADER_BYTES:
        raise CorruptedError(f"{name}: {len(view)} bytes are too short for a WAL slot")
    magic, crc, version, kind, count, term, sequence, fence_term, writer = _HEADER.unpack_from(view)
    if magic != MAGIC or crc != crc32(view[_CHECKED_FROM:HEADER_BYTES], seed):
        raise CorruptedError(f"{name}: damaged")
    if version not in (FORMAT_VERSION, MERGING_VERSION):
        raise FormatError(f"{name}: format version {version}, this build reads {FORMAT_VERSION} and {MERGING_VERSION}")
    if Key(term, sequence) != key:
        raise CorruptedError(f"{name}: damaged")
    return kind, count, fence_term, writer.rstrip(b"\0").decode()
