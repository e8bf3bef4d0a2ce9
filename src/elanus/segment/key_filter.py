"""Bloom filters of primary keys, which tell without a lookup that a segment lacks a key.

A filter is an array of 64-bit words. A key sets six bits of one word (a register-blocked filter: Putze, Sanders,
Singler 2007), so one gather tests it against the filters of all segments. At 16 bits for each key, about one absent key
in 250 passes. Filters are stored and sent, so the hash must never change.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final
from zlib import crc32

import numpy as np
import numpy.typing as npt

from elanus.model.columns import BINARY, Mask, Rows, Values

type Words = npt.NDArray[np.uint64]

KEYS_PER_WORD: Final = 4
_CHUNK_KEYS: Final = 8192
"""Keys hashed at once, since that holds the GIL."""
_MASK: Final = (1 << 64) - 1


def build_filter(keys: Values) -> Words:
    """Return the filter of these keys."""
    words = np.zeros(filter_words(len(keys)), np.uint64)
    _set_bits(words, keys)
    return words


def _set_bits(words: Words, keys: Values) -> None:
    for start in range(0, len(keys), _CHUNK_KEYS):
        slots, patterns = probes_of(keys[start : start + _CHUNK_KEYS])
        np.bitwise_or.at(words, slots * len(words) >> 32, patterns)


class ProbedKeys:
    """Keys to test against several filters. They are hashed once, and only if a filter is tested."""

    def __init__(self, values: Values) -> None:
        self.values = values

    @cached_property
    def probes(self) -> tuple[Rows, Words]:
        return probes_of(self.values)


class GrowingFilter:
    """The filter of a growing column's first `key_count` keys.

    It is a chain of filters, each twice as large as all before it, so that no key is hashed again.
    """

    def __init__(self) -> None:
        self.key_count = 0
        self.nbytes = 0
        self._chain: list[Words] = []
        self._free_count = 0

    def add(self, keys: Values) -> None:
        """Add the column's next keys."""
        if len(keys) > self._free_count:
            self._free_count = max(len(keys), 2 * self.key_count)
            self._chain.append(np.zeros(filter_words(self._free_count), np.uint64))
            self.nbytes += self._chain[-1].nbytes
        if len(keys):
            _set_bits(self._chain[-1], keys)
        self._free_count -= len(keys)
        self.key_count += len(keys)

    def may_hold(self, keys: ProbedKeys) -> Mask:
        """Return which of the keys may have been added."""
        slots, patterns = keys.probes
        passes = np.zeros(len(slots), np.bool_)
        for words in self._chain:
            passes |= words.take(slots * len(words) >> 32) & patterns == patterns
        return passes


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
