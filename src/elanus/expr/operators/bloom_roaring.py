"""The serialized sets that clients send to `membership_match`: Bloom filters and Roaring bitmaps.

Both follow a Milvus header. The Bloom filter is Parquet's split-block filter over the XXH64 hash of each value
(integers as eight bytes); it has false positives but no false negatives. The bitmap uses Roaring's portable 64-bit
format and is exact. It is stored as ranges, so memory use does not depend on their length.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from elanus.expr.errors import FilterError
from elanus.model.columns import Mask, Values

RANGE_COUNT_MAX: Final = 1 << 24
"""The maximum number of integer ranges in a bitmap, at 16 bytes each."""
CONTAINER_COUNT_MAX: Final = 1 << 20
"""The maximum number of containers in a bitmap; each is decoded separately."""
_HASHED_BYTES_MAX: Final = 1 << 24
"""String bytes hashed per batch."""

Hashes = npt.NDArray[np.uint64]


# --- XXH64 ----------------------------------------------------------------------------------------------------------
_PRIMES: Final = (
    0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9, 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5,
)  # fmt: skip
_P1, _P2, _P3, _P4, _P5 = map(np.uint64, _PRIMES)
_STARTS: Final = ((_PRIMES[0] + _PRIMES[1]) % (1 << 64), _PRIMES[1], 0, (1 << 64) - _PRIMES[0])


def hashes_of(values: Values) -> Hashes:
    """Return the XXH64 hash, with seed 0, of each integer or string."""
    if isinstance(values, np.ndarray):
        return _hash_rows(np.ascontiguousarray(values, "<i8").view(np.uint8).reshape(-1, 8))
    hashes = np.empty(len(values), np.uint64)
    offsets = np.frombuffer(values.buffers()[1], np.int64, len(values) + 1, values.offset * 8) if len(values) else None
    if offsets is None:
        return hashes
    data = values.buffers()[2]
    content = np.frombuffer(data, np.uint8) if data is not None and data.size else np.empty(0, np.uint8)
    lengths = np.diff(offsets)
    for length in np.unique(lengths).tolist():
        rows = np.flatnonzero(lengths == length)
        step = max(1, _HASHED_BYTES_MAX // max(length, 1))
        for start in range(0, len(rows), step):
            block = rows[start : start + step]
            hashes[block] = _hash_rows(content[offsets[block][:, None] + np.arange(length)])
    return hashes


def _hash_rows(table: npt.NDArray[np.uint8]) -> Hashes:
    """Hash rows of equal length."""
    count, length = table.shape
    nothing = np.zeros(count, np.uint64)
    position = length // 32 * 32
    if position:
        sums = [np.full(count, start, np.uint64) for start in _STARTS]
        for stripe in range(0, position, 32):
            sums = [_round(one, _lane(table, stripe + 8 * at, 8)) for at, one in enumerate(sums)]
        found = (
            _rotate_left(sums[0], 1) + _rotate_left(sums[1], 7) + _rotate_left(sums[2], 12) + _rotate_left(sums[3], 18)
        )
        for one in sums:
            found = (found ^ _round(nothing, one)) * _P1 + _P4
    else:
        found = np.full(count, _P5, np.uint64)
    found = found + np.uint64(length)
    for at in range(position, length - 7, 8):
        found = _rotate_left(found ^ _round(nothing, _lane(table, at, 8)), 27) * _P1 + _P4
    position = length // 8 * 8
    if length - position >= 4:
        found = _rotate_left(found ^ (_lane(table, position, 4) * _P1), 23) * _P2 + _P3
        position += 4
    for at in range(position, length):
        found = _rotate_left(found ^ (table[:, at].astype(np.uint64) * _P5), 11) * _P1
    found = (found ^ (found >> np.uint64(33))) * _P2
    found = (found ^ (found >> np.uint64(29))) * _P3
    return np.asarray(found ^ (found >> np.uint64(32)))


def _lane(table: npt.NDArray[np.uint8], start: int, width: int) -> Hashes:
    """Read one little-endian integer of `width` bytes from each row."""
    return np.ascontiguousarray(table[:, start : start + width]).view(f"<u{width}").reshape(-1).astype(np.uint64)


def _rotate_left(values: Hashes, by: int) -> Hashes:
    return np.asarray((values << np.uint64(by)) | (values >> np.uint64(64 - by)))


def _round(sums: Hashes, lanes: Hashes) -> Hashes:
    return _rotate_left(sums + lanes * _P2, 31) * _P1


# --- Bloom filters --------------------------------------------------------------------------------------------------
_BLOOM: Final = struct.Struct("<4sHHQdIB3x")
_BLOCK_WORDS: Final = 8
_SALTS: Final = (
    0x47B6137B, 0x44974D91, 0x8824AD5B, 0xA2B7289D, 0x705495C7, 0x2DF1424B, 0x9EFC4947, 0x5C6BFB31,
)  # fmt: skip
_INTEGERS, _TEXTS = 1, 2


@dataclass(frozen=True, slots=True, eq=False)
class BloomFilter:
    """A split-block Bloom filter. `words` is uint32, with one row per block."""

    words: npt.NDArray[np.uint32]

    @staticmethod
    def of(data: bytes, *, holds_texts: bool) -> BloomFilter:
        """Parse a filter with Milvus's header. Raises FilterError if it is invalid."""
        if len(data) < _BLOOM.size:
            raise FilterError("the bloom filter is too short")
        magic, version, kind, _, _, block_count, holds = _BLOOM.unpack_from(data)
        if (magic, version, kind) != (b"MBF1", 1, 1):
            raise FilterError("the bloom filter is not in the MBF1 format")
        if not block_count or len(data) != _BLOOM.size + 4 * _BLOCK_WORDS * block_count:
            raise FilterError("the bloom filter is not as long as its header says")
        if holds and not holds & (_TEXTS if holds_texts else _INTEGERS):
            raise FilterError(
                f"the bloom filter holds {'integers' if holds_texts else 'texts'}, which does not match the "
                "field's type"
            )
        return BloomFilter(np.frombuffer(data, "<u4", offset=_BLOOM.size).reshape(-1, _BLOCK_WORDS))

    def contains(self, values: Values) -> Mask:
        """Return the mask of values that may be members."""
        hashes = hashes_of(values)
        blocks = ((hashes >> np.uint64(32)) * np.uint64(len(self.words))) >> np.uint64(32)
        keys = hashes.astype(np.uint32)
        found = np.ones(len(hashes), np.bool_)
        for position, salt in enumerate(_SALTS):
            bits = (keys * np.uint32(salt)) >> np.uint32(27)
            found &= ((self.words[blocks, position] >> bits) & 1).astype(np.bool_)
        return found


# --- Roaring bitmaps ------------------------------------------------------------------------------------------------
_ROARING: Final = struct.Struct("<4sHHQQQ")
_PLAIN, _WITH_RUNS = 12346, 12347
_ARRAY_MAX: Final = 4096
"""The maximum cardinality of an array container."""
_BITMAP_BYTES: Final = 8192
_OFFSETS_FROM: Final = 4
"""From this many containers, a bitmap with run containers has an offset table."""


@dataclass(frozen=True, slots=True, eq=False)
class RoaringBitmap:
    """A set of integers as ascending inclusive uint64 ranges."""

    firsts: npt.NDArray[np.uint64]
    lasts: npt.NDArray[np.uint64]

    @staticmethod
    def of(data: bytes) -> RoaringBitmap:
        """Parse a bitmap with Milvus's header. Raises FilterError if it is invalid."""
        if len(data) < _ROARING.size:
            raise FilterError("the roaring bitmap is too short")
        magic, version, kind, _, size, _ = _ROARING.unpack_from(data)
        if (magic, version, kind) != (b"MRB1", 1, 1):
            raise FilterError("the roaring bitmap is not in the MRB1 format")
        if len(data) != _ROARING.size + size:
            raise FilterError("the roaring bitmap is not as long as its header says")
        try:
            return _ranges(memoryview(data)[_ROARING.size :])
        except struct.error, ValueError, IndexError:
            raise FilterError("the roaring bitmap is malformed") from None

    def contains(self, values: Values) -> Mask:
        """Return the mask of integers that are members."""
        if not len(self.firsts):
            return np.zeros(len(values), np.bool_)
        probes = np.asarray(values).astype(np.int64).view(np.uint64)
        positions = np.searchsorted(self.firsts, probes, side="right") - 1
        return np.asarray((positions >= 0) & (probes <= self.lasts[positions]))


def _ranges(data: memoryview) -> RoaringBitmap:
    nothing = np.empty(0, np.uint64)
    firsts, lasts, count = [nothing], [nothing], 0
    for number, (upper, first_members, last_members) in enumerate(_containers(data)):
        count += len(first_members)
        if count > RANGE_COUNT_MAX or number >= CONTAINER_COUNT_MAX:
            raise FilterError(
                f"the roaring bitmap has more than {RANGE_COUNT_MAX} ranges or {CONTAINER_COUNT_MAX} parts"
            )
        firsts.append(first_members.astype(np.uint64) + np.uint64(upper))
        lasts.append(last_members.astype(np.uint64) + np.uint64(upper))
    found = RoaringBitmap(np.concatenate(firsts), np.concatenate(lasts))
    if (found.lasts < found.firsts).any() or (found.firsts[1:] <= found.lasts[:-1]).any():
        raise ValueError("members are not in order")
    return found


def _containers(data: memoryview) -> Iterator[tuple[int, npt.NDArray[Any], npt.NDArray[Any]]]:
    """Yield each container's upper 48 bits and its ranges of the lower 16 bits."""
    (high_count,), position = struct.unpack_from("<Q", data), 8
    for _ in range(high_count):
        high, cookie = struct.unpack_from("<II", data, position)
        position += 8
        if cookie & 0xFFFF == _WITH_RUNS:
            count = (cookie >> 16) + 1
            flags = np.frombuffer(data, np.uint8, (count + 7) // 8, position)
            position += len(flags)
            has_runs = np.unpackbits(flags, count=count, bitorder="little")
        else:
            (count,) = struct.unpack_from("<I", data, position)
            position += 4
            if cookie != _PLAIN or count > 1 << 16:
                raise ValueError("no such container")
            has_runs = np.zeros(count, np.uint8)
        heads = np.frombuffer(data, "<u2", 2 * count, position).reshape(-1, 2)
        position += 4 * count
        if cookie == _PLAIN or count >= _OFFSETS_FROM:
            position += 4 * count
        for (key, last_position), is_run in zip(heads.tolist(), has_runs.tolist(), strict=True):
            firsts, lasts, size = _members(data, position, 0 if is_run else last_position + 1)
            position += size
            yield (high << 16 | key) << 16, firsts, lasts


def _members(data: memoryview, position: int, count: int) -> tuple[npt.NDArray[Any], npt.NDArray[Any], int]:
    """Return one container's ranges and its size in bytes. `count` is 0 for a run container."""
    if not count:
        (run_count,) = struct.unpack_from("<H", data, position)
        runs = np.frombuffer(data, "<u2", 2 * run_count, position + 2).reshape(-1, 2).astype(np.int64)
        return runs[:, 0], runs.sum(axis=1), 2 + 4 * run_count
    if count <= _ARRAY_MAX:
        members = np.frombuffer(data, "<u2", count, position)
        return members, members, 2 * count
    bits = np.unpackbits(np.frombuffer(data, np.uint8, _BITMAP_BYTES, position), bitorder="little").view(np.int8)
    edges = np.diff(bits, prepend=0, append=0)
    return np.flatnonzero(edges == 1), np.flatnonzero(edges == -1) - 1, _BITMAP_BYTES
