"""Bloom filters of primary keys, which tell without a lookup that a segment lacks a key.

A filter is an array of 64-bit words. A key sets six bits of one word (a register-blocked filter: Putze, Sanders,
Singler 2007), so one gather tests it against the filters of all segments. At 16 bits for each key, about one absent key
in 250 passes. Filters are stored and sent, so the hash must never change.
"""

from __future__ import annotations

from typing import Any, Final
from zlib import crc32

import numpy as np
import numpy.typing as npt

from elanus.model.columns import BINARY, Rows, Values

type Words = npt.NDArray[np.uint64]

KEYS_PER_WORD: Final = 4
_CHUNK_KEYS: Final = 8192
"""Keys hashed at once, since that holds the GIL."""
_MASK: Final = (1 << 64) - 1


def build_filter(keys: Values) -> Words:
    """Return the filter of these keys."""
    words = np.zeros(filter_words(len(keys)), np.uint64)
    for start in range(0, len(keys), _CHUNK_KEYS):
        slots, patterns = probes_of(keys[start : start + _CHUNK_KEYS])
        np.bitwise_or.at(words, slots * len(words) >> 32, patterns)
    return words


def filter_words(key_count: int) -> int:
    """Return the length of the filter of this many keys."""
    return key_count // KEYS_PER_WORD + 1


def probe_of(key: int | str) -> tuple[int, int]:
    """Return a key's slot and its pattern of bits. In a filter of n words, these are in word `slot * n >> 32`."""
    return _probe(crc32(key.encode()) if isinstance(key, str) else key & _MASK)


def probes_of(keys: Values) -> tuple[Rows, Words]:
    """Return `probe_of` each key."""
    if isinstance(keys, np.ndarray):
        numbers = keys.astype(np.uint64)
    else:  # This loop takes half the time of a CRC in array operations.
        numbers = np.fromiter(map(crc32, keys.view(BINARY).to_pylist()), np.uint64, len(keys))
    slots, patterns = _probe(numbers)
    return slots.view(np.int64), patterns


def _probe(number: Any) -> tuple[Any, Any]:
    """Hash an unsigned 64-bit integer, or an array of them."""
    number = number * 0x9E3779B97F4A7C15 & _MASK
    number = (number ^ number >> 32) * 0xD6E8FEB86659FD93 & _MASK
    bits = number ^ number >> 32
    pattern = 1 << (bits & 63) | 1 << (bits >> 6 & 63) | 1 << (bits >> 12 & 63) | 1 << (bits >> 18 & 63)
    return number >> 32, pattern | 1 << (bits >> 24 & 63) | 1 << (bits >> 30 & 63)
