"""Message format of the message queue WAL: batches split into messages within the broker's limit. Little-endian.

    message    magic 4s | version u8 | kind u8 | part u16 | part_count u16 | zero u16
               | term u64 | number u64 | token u64 | first_sequence u64        44 bytes
               | body
    entry      the joined bodies of its messages: one `wal.local.format` frame for each consecutive batch of a term

An entry is the unit that is sent, accepted and read. Its parts have consecutive message numbers, and it is discarded
unless its last part is accepted. Frame checksums are seeded with the pchannel, so messages from another topic are
rejected.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError, check
from elanus.model.channel import Position
from elanus.wal.local.format import encode_batch, frames, records_of
from elanus.wal.log import FormatError
from elanus.wal.mq.fencing import Claim, Kind

if TYPE_CHECKING:
    from elanus.wal.log import Payload

FORMAT_VERSION: Final = 1
MAGIC: Final = b"ELWM"
_HEADER: Final = struct.Struct("<4sBBHHHQQQQ")
HEADER_BYTES: Final = _HEADER.size
PARTS_MAX: Final = (1 << 16) - 1


class Message(NamedTuple):
    """A decoded message."""

    claim: Claim
    first_sequence: int
    """Sequence number of the entry's first batch."""
    part: int
    part_count: int
    body: memoryview

    @property
    def is_last(self) -> bool:
        """Whether this is the last part of its entry."""
        return self.part + 1 == self.part_count


def encode_control_message(kind: Kind, term: int, token: int, number: int = 0) -> bytes:
    """Encode an OPEN or MARK message."""
    return _header(Claim(kind, term, number, token), 0, 0, 1)


def encode_entry(
    pchannel: str, first: Claim, first_sequence: int, batches: Sequence[Sequence[Payload]], message_bytes_max: int
) -> list[bytes]:
    """Encode these batches as the messages of one entry, numbered from `first.number`."""
    seed, byte_offset = crc32(pchannel.encode()), 0
    chunks: list[bytes | memoryview] = []
    for offset, records in enumerate(batches):
        frame, some = encode_batch(records, (first.term, first_sequence + offset), byte_offset, 0, seed)
        chunks += some
        byte_offset = frame.end
    bodies = list(_cut(chunks, message_bytes_max - HEADER_BYTES))
    check(len(bodies) <= PARTS_MAX, f"{byte_offset} bytes in messages of {message_bytes_max}")
    return [
        b"".join((_header(first._replace(number=first.number + part), first_sequence, part, len(bodies)), *body))
        for part, body in enumerate(bodies)
    ]


def _header(claim: Claim, first_sequence: int, part: int, part_count: int) -> bytes:
    kind, term, number, token = claim
    return _HEADER.pack(MAGIC, FORMAT_VERSION, kind, part, part_count, 0, term, number, token, first_sequence)


def _cut(chunks: Sequence[bytes | memoryview], size: int) -> Iterator[list[memoryview]]:
    """Regroup the buffers into groups of `size` bytes; the last may be smaller."""
    group: list[memoryview] = []
    free = size
    for chunk in chunks:
        view = memoryview(chunk)
        while len(view):
            group.append(view[:free])
            view, free = view[free:], free - len(group[-1])
            if not free:
                yield group
                group, free = [], size
    if group:
        yield group


def decode_message(data: bytes | memoryview, name: str) -> Message:
    """Decode a message of the topic `name`. Raises CorruptedError, or FormatError for another version."""
    if len(data) < HEADER_BYTES:
        raise CorruptedError(f"{name}: contains a message of {len(data)} bytes that is not a WAL message")
    magic, version, kind, part, part_count, _, term, number, token, first = _HEADER.unpack_from(data)
    if magic != MAGIC:
        raise CorruptedError(f"{name}: contains a message that is not a WAL message")
    if version != FORMAT_VERSION or kind not in Kind.__members__.values():
        raise FormatError(
            f"{name}: holds a message of version {version}, kind {kind}; this build reads {FORMAT_VERSION}"
        )
    return Message(Claim(Kind(kind), term, number, token), first, part, part_count, memoryview(data)[HEADER_BYTES:])


def decode_entry(
    pchannel: str, first: tuple[int, int], bodies: Sequence[memoryview], name: str
) -> list[tuple[Position, memoryview]]:
    """Return the records and positions of the entry starting at `first` (term, sequence). Raises CorruptedError."""
    data = bodies[0] if len(bodies) == 1 else memoryview(b"".join(bodies))
    found: list[tuple[Position, memoryview]] = []
    offset, (term, sequence) = 0, first
    for frame in frames(data, 0, crc32(pchannel.encode())):
        if (frame.term, frame.sequence) != (term, sequence):
            break
        found.extend(records_of(frame, data))
        offset, sequence = frame.end, sequence + 1
    if offset != len(data) or not found:
        raise CorruptedError(f"{name}: batch {term}.{sequence} is damaged")
    return found
