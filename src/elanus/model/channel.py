"""WAL channels, log positions and the key routing hash.

A pchannel is one physical log. A vchannel is one shard of one collection, carried by a pchannel. A position identifies
a record permanently, on every WAL backend: the writer's term, the batch's sequence number in that term, and the
record's offset in the batch. Positions compare in log order.
"""

from __future__ import annotations

import zlib
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

HASHED_BYTES_MAX: Final = 100
_FEW_KEYS: Final = 64
_FEW_INTEGERS: Final = 12
_WORD: Final = 0xFFFFFFFF


class Position(NamedTuple):
    """The position of a record in its pchannel."""

    term: int
    sequence: int
    offset: int = 0


ORIGIN: Final = Position(0, 0, 0)
"""The position before all records."""


def pchannel_name(number: int) -> str:
    return f"elanus-dml_{number}"


def vchannel_name(pchannel: str, collection_id: int, shard: int) -> str:
    """Return the name of a collection's shard, in Milvus's format."""
    return f"{pchannel}_{collection_id}v{shard}"


def control_channel(pchannel: str) -> str:
    """Return the name of the vchannel for records that belong to no shard, in Milvus's format."""
    return f"{pchannel}_vcchan"


def pchannel_of(vchannel: str) -> str:
    """Return the pchannel that carries a vchannel."""
    return vchannel.rsplit("_", 1)[0]


def collection_id_of(vchannel: str) -> int:
    return int(vchannel.rpartition("_")[2].partition("v")[0])


def hash_keys(keys: npt.NDArray[np.int64] | pa.Array) -> npt.NDArray[np.uint32]:
    """Return Milvus's routing hash of each key, as uint32 of shape (n,). Small inputs are hashed one by one.

    An integer key uses murmur3 (32 bit, seed 0) of its 8 little-endian bytes; a string key uses CRC-32 (IEEE) of its
    first 100 bytes.
    """
    if not isinstance(keys, np.ndarray):
        return _crc32(keys)
    if len(keys) <= _FEW_INTEGERS:
        return np.array([_murmur3(key & _WORD, key >> 32 & _WORD) for key in keys.tolist()], np.uint32)
    words = np.ascontiguousarray(keys, dtype="<i8").view("<u4").reshape(-1, 2)
    hashes: npt.NDArray[np.uint32] = _murmur3(words[:, 0], words[:, 1])
    return hashes


def _murmur3(low: Any, high: Any) -> Any:
    """Hash 64-bit keys given as low and high words: two ints or two uint32 arrays."""
    state: Any = 0
    for word in (low, high):
        block = word * 0xCC9E2D51 & _WORD
        state = state ^ (block << 15 | block >> 17) * 0x1B873593 & _WORD
        state = (state << 13 | state >> 19) * 5 + 0xE6546B64 & _WORD
    state = state ^ 8
    state = (state ^ state >> 16) * 0x85EBCA6B & _WORD
    state = (state ^ state >> 13) * 0xC2B2AE35 & _WORD
    return state ^ state >> 16


def _crc_table() -> npt.NDArray[np.uint32]:
    table = np.arange(256, dtype=np.uint32)
    for _ in range(8):
        table = np.where(table & 1, (table >> np.uint32(1)) ^ np.uint32(0xEDB88320), table >> np.uint32(1))
    return table


CRC_TABLE: Final = _crc_table()


def _crc32(keys: pa.Array) -> npt.NDArray[np.uint32]:
    """Compute CRC-32 one byte position at a time: at most 100 vectorized steps for any number of strings."""
    if len(keys) <= _FEW_KEYS:
        return np.array([zlib.crc32(key.encode()[:HASHED_BYTES_MAX]) for key in keys.to_pylist()], np.uint32)
    offsets = np.asarray(keys.cast(pa.large_binary()).view(pa.large_binary()).buffers()[1]).view("<i8")
    offsets = offsets[keys.offset : keys.offset + len(keys) + 1]
    data: npt.NDArray[Any] = np.frombuffer(keys.buffers()[2] or b"", np.uint8)
    lengths = np.minimum(np.diff(offsets), HASHED_BYTES_MAX)
    state = np.full(len(keys), 0xFFFFFFFF, np.uint32)
    for column in range(int(lengths.max(initial=0))):
        rows = np.flatnonzero(lengths > column)
        byte = data[offsets[rows] + column]
        state[rows] = CRC_TABLE[(state[rows] ^ byte) & 0xFF] ^ (state[rows] >> np.uint32(8))
    return state ^ np.uint32(0xFFFFFFFF)
