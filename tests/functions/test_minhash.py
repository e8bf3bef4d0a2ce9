"""MinHash signatures match a reference bit for bit, estimate Jaccard similarity, and reject invalid parameters."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence

import numpy as np
import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.jit import is_compiled
from elanus.base.runtime.system import real_runtime
from elanus.functions.compiled.minhash import minhash_signatures, minhash_signatures_numpy
from elanus.functions.contract import Services
from elanus.functions.minhash import MinHash, permutations, twister
from elanus.index.columns.minhash import numbers_of
from elanus.model.errors import RequestError
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType, FunctionType

TEXT = FieldSchema(101, "text", DataType.VARCHAR, type_params={"enable_analyzer": "true"})
PLACES = 8


def signature_field(dimension: int = 32 * PLACES) -> FieldSchema:
    return FieldSchema(102, "signature", DataType.BINARY_VECTOR, type_params={"dim": str(dimension)})


def signatures(texts: Sequence[str], positions: int = PLACES, **params: str) -> np.ndarray:
    """Return the function's signatures for the texts."""
    schema = CollectionSchema("c", (TEXT, signature_field(32 * positions)))
    function = FunctionSchema(1, "f", FunctionType.MINHASH, "", ("text",), ("signature",), params)
    MinHash().check(function, [TEXT], [signature_field(32 * positions)])

    async def main() -> np.ndarray:
        runtime = real_runtime(lambda *failure: None)
        try:
            made = MinHash().make(function, schema, Services(runtime))
            return await made.queries(texts, {})
        finally:
            runtime.close()

    return numbers_of(asyncio.run(main()), 32)


def reference(text: str, size: int, *, words: bool, sha1: bool, seed: int) -> list[int]:
    """Compute a signature from the definition, one value at a time."""
    units = [word.lower().encode() for word in text.split()] if words else [bytes([one]) for one in text.encode()]
    shingles = [b"".join(units[at : at + size]) for at in range(max(1, len(units) - size + 1))] if units else []
    hashes = [
        int.from_bytes(hashlib.sha1(one).digest()[:4], "little") if sha1 else xxhash.xxh3_64_intdigest(one) % 2**32
        for one in shingles
    ]
    drawn, prime, found = twister(seed, 2 * PLACES), 2**61 - 1, []
    for position in range(PLACES):
        factor, addend = 1 + drawn[2 * position] % (prime - 1), drawn[2 * position + 1] % prime
        mixed = [(factor * one + addend) % 2**64 for one in hashes]
        folded = [(one & prime) + (one >> 61) for one in mixed]
        found.append(min((one - prime * (one >= prime)) % 2**32 for one in folded) if hashes else 2**32 - 1)
    return found


@settings(max_examples=40, deadline=None)
@given(
    st.lists(st.lists(st.sampled_from(["Ein", "é", "Wort", "zwei", "x"]), max_size=7).map(" ".join), max_size=5),
    st.integers(1, 4), st.booleans(), st.booleans(), st.integers(0, 2**64 - 1),
)  # fmt: skip
def test_signatures_match_reference(texts: list[str], size: int, words: bool, sha1: bool, seed: int) -> None:
    params = {"hash_function": "sha1" if sha1 else "xxhash", "token_level": "word" if words else "char"}
    made = signatures(texts, shingle_size=str(size), seed=str(seed), **params)
    assert made.tolist() == [reference(text, size, words=words, sha1=sha1, seed=seed) for text in texts]


def test_random_generator_matches_mt19937_64() -> None:
    """The C++ standard specifies this value."""
    assert twister(5489, 10_000)[-1] == 9981545732273789042


@pytest.mark.slow
@pytest.mark.skipif(not is_compiled(), reason="this platform has no numba: nothing is compiled")
def test_kernel_matches_numpy_fallback() -> None:
    random = np.random.default_rng(5)
    counts = random.integers(0, 9, 60)
    hashes = random.integers(0, 2**32, int(counts.sum())).astype(np.uint64)
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    arguments = (hashes, offsets, permutations(1234, 16))
    assert minhash_signatures.compiled(*arguments).tolist() == minhash_signatures_numpy(*arguments).tolist()


def test_signature_agreement_estimates_jaccard_similarity() -> None:
    """The fraction of 512 equal values is within four standard deviations of the word sets' similarity."""
    words = [f"w{number}" for number in range(60)]
    whole, *parts = signatures(
        [" ".join(words), *(" ".join(words[:n]) for n in (60, 45, 20, 0))], 512, shingle_size="1"
    )
    for part, overlap in zip(parts, (1, 45 / 60, 20 / 60, 0), strict=True):
        assert abs(np.mean(part == whole) - overlap) <= 4 * np.sqrt(overlap * (1 - overlap) / 512)


@pytest.mark.parametrize(
    ("params", "dimension", "message"),
    [
        ({}, 40, "dim 40 is not multiple of 32"),
        ({"num_hashes": "9"}, 256, "dim 256 does not match expected dim 288"),
        ({"num_hashes": "many"}, 256, "param num_hashes:many is not a number"),
        ({"NUM_HASHES": "-8"}, 256, "param num_hashes:-8 must be positive"),
        ({"shingle_size": "0"}, 256, "param shingle_size:0 must be positive"),
        ({"hash_function": "md5"}, 256, "unknown hash function: md5 (expected 'xxhash64' or 'sha1')"),
        ({"token_level": "line"}, 256, "unknown token_level: line (expected 'char' or 'word')"),
        ({"seed": "1.5"}, 256, "param seed:1.5 is not a number"),
    ],
)
def test_invalid_parameters_are_rejected(params: dict[str, str], dimension: int, message: str) -> None:
    function = FunctionSchema(1, "f", FunctionType.MINHASH, "", ("text",), ("signature",), params)
    with pytest.raises(RequestError) as caught:
        MinHash().check(function, [TEXT], [signature_field(dimension)])
    assert message in caught.value.message
