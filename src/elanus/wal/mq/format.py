"""Bytes of the log on a broker: batches as one or more messages below the broker's limit. Little-endian.

    message    magic 4s | version u8 | kind u8 | part u16 | part_count u16 | zero u16
               | term u64 | number u64 | token u64 | first_sequence u64        44 bytes
               | body
    entry      frames of `wal.format`, one per batch, consecutive batches of one term; the bodies of its messages joined

An entry is what is sent, counted and read as one: its parts have consecutive numbers, and one whose last part does not
count never happened. Frames are seeded with the pchannel, so that messages of another topic do not pass.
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
    """A message as read."""

    claim: Claim
    first_sequence: int
    """Number of the entry's first batch in its term."""
    part: int
    part_count: int
    body: memoryview

    @property
    def is_last(self) -> bool:
        """Whether it completes its entry."""
        return self.part + 1 == self.part_count


def encode_note(kind: Kind, term: int, token: int) -> bytes:
    """An OPEN or a MARK."""
    return _header(Claim(kind, term, 0, token), 0, 0, 1)


def encode_entry(
    pchannel: str, first: Claim, first_sequence: int, batches: Sequence[Sequence[Payload]], message_bytes_max: int
) -> list[bytes]:
    """The messages of the entry with these batches: messages are numbered from `first.number` on."""
    seed, place = crc32(pchannel.encode()), 0
    pieces: list[bytes | memoryview] = []
    for offset, records in enumerate(batches):
        frame, some = encode_batch(records, (first.term, first_sequence + offset), place, 0, seed)
        pieces += some
        place = frame.end
    bodies = list(_cut(pieces, message_bytes_max - HEADER_BYTES))
    check(len(bodies) <= PARTS_MAX, f"{place} bytes in messages of {message_bytes_max}")
    return [
        b"".join((_header(first._replace(number=first.number + part), first_sequence, part, len(bodies)), *body))
        for part, body in enumerate(bodies)
    ]


def _header(claim: Claim, first_sequence: int, part: int, part_count: int) -> bytes:
    kind, term, number, token = claim
    return _HEADER.pack(MAGIC, FORMAT_VERSION, kind, part, part_count, 0, term, number, token, first_sequence)


def _cut(pieces: Sequence[bytes | memoryview], size: int) -> Iterator[list[memoryview]]:
    """The pieces in groups of `size` bytes, the last one smaller."""
    group: list[memoryview] = []
    room = size
    for piece in pieces:
        view = memoryview(piece)
        while len(view):
            group.append(view[:room])
            view, room = view[room:], room - len(group[-1])
            if not room:
                yield group
                group, room = [], size
    if group:
        yield group


def decode_message(data: bytes | memoryview, name: str) -> Message:
    """A message of the topic `name`. CorruptedError; FormatError for another version."""
    if len(data) < HEADER_BYTES:
        raise CorruptedError(f"{name}: holds a message of {len(data)} bytes, which is none of a log")
    magic, version, kind, part, part_count, _, term, number, token, first = _HEADER.unpack_from(data)
    if magic != MAGIC:
        raise CorruptedError(f"{name}: holds a message that is none of a log")
    if version != FORMAT_VERSION or kind not in Kind.__members__.values():
        raise FormatError(
            f"{name}: holds a message of version {version}, kind {kind}; this build reads {FORMAT_VERSION}"
        )
    return Message(Claim(Kind(kind), term, number, token), first, part, part_count, memoryview(data)[HEADER_BYTES:])


def decode_entry(
    pchannel: str, first: tuple[int, int], bodies: Sequence[memoryview], name: str
) -> list[tuple[Position, memoryview]]:
    """The records, with their positions, of the entry whose first batch is `first` (term, sequence). CorruptedError."""
    data = bodies[0] if len(bodies) == 1 else memoryview(b"".join(bodies))
    found: list[tuple[Position, memoryview]] = []
    place, (term, sequence) = 0, first
    for frame in frames(data, 0, crc32(pchannel.encode())):
        if (frame.term, frame.sequence) != (term, sequence):
            break
        found.extend(records_of(frame, data))
        place, sequence = frame.end, sequence + 1
    if place != len(data) or not found:
        raise CorruptedError(f"{name}: batch {term}.{sequence} is damaged")
    return found
