"""The MinHash kernel: for each text and permutation, the minimum permuted hash of the text's shingles."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.base.array_types import Ints64, Uints32, Uints64
from elanus.base.jit import kernel

PRIME: Final = np.uint64((1 << 61) - 1)
_PRIME_BITS: Final = np.uint64(61)
_LOW: Final = np.uint64(0xFFFFFFFF)


class Permutations(NamedTuple):
    """The hash permutations of MinHash.

    Permutation i maps a hash h to the low 32 bits of factors[i] * h + addends[i], which wraps at 64 bits and is then
    reduced modulo 2^61 - 1.
    """

    factors: Uints64
    addends: Uints64


def minhash_signatures_numpy(hashes: Uints64, offsets: Ints64, permutations: Permutations) -> Uints32:
    """Compute the signatures with NumPy, one permutation at a time. The fallback for `minhash_signatures`."""
    found = np.full((len(offsets) - 1, len(permutations.factors)), _LOW, np.uint32)
    filled = np.flatnonzero(np.diff(offsets))
    if len(filled):
        for position, (factor, addend) in enumerate(zip(*permutations, strict=True)):
            mixed = hashes * factor + addend
            mixed = (mixed & PRIME) + (mixed >> _PRIME_BITS)
            mixed[mixed >= PRIME] -= PRIME
            found[filled, position] = np.minimum.reduceat(mixed & _LOW, offsets[filled])
    return found


@kernel(minhash_signatures_numpy)
def minhash_signatures(hashes: Uints64, offsets: Ints64, permutations: Permutations) -> Uints32:
    """Return each text's signature. Text i has hashes[offsets[i]:offsets[i + 1]]; without any, all bits are set."""
    found = np.empty((len(offsets) - 1, len(permutations.factors)), np.uint32)
    for text in range(len(offsets) - 1):
        for position in range(len(permutations.factors)):
            factor, addend, least = permutations.factors[position], permutations.addends[position], _LOW
            for at in range(offsets[text], offsets[text + 1]):
                mixed = hashes[at] * factor + addend
                mixed = (mixed & PRIME) + (mixed >> _PRIME_BITS)
                if mixed >= PRIME:
                    mixed -= PRIME
                least = min(least, mixed & _LOW)
            found[text, position] = least
    return found
