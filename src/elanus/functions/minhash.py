"""The MinHash function: signatures whose agreement estimates the Jaccard similarity of texts.

A text is split into shingles of consecutive words or bytes. Value i of its signature is the minimum of their hashes
under permutation i, so two texts agree in it with a probability equal to the Jaccard similarity of their shingles
(Broder, On the resemblance and containment of documents). The hashes and the seeded permutations match Milvus's.
`index.columns.minhash` compares signatures.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import xxhash

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.parse_int import parse_int64
from elanus.functions.compiled.minhash import PRIME, Permutations, minhash_signatures
from elanus.functions.contract import FieldFunction, Services
from elanus.functions.parameters import lowercase_keys
from elanus.index.columns.minhash import FUNCTION_BITS
from elanus.model.columns import Column, Rows, to_arrow
from elanus.model.errors import RequestError
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType
from elanus.text.analyzer import as_texts
from elanus.text.fields import analysis_blocks, field_analyzer, multi_analyzer_of
from elanus.text.grpc_tokenizer import run_analysis, run_first_analysis
from elanus.text.splitting import Utf8

BYTE_US: Final = 0.4
"""Cost of shingling and hashing one byte of text."""
SEED: Final = "1234"


class MinHash:
    """The MinHash function type."""

    def check(self, function: FunctionSchema, inputs: Sequence[FieldSchema], outputs: Sequence[FieldSchema]) -> None:
        """Require one text input and one binary vector output with 32 bits per hash."""
        if len(inputs) != 1 or not inputs[0].data_type.is_string:
            raise RequestError(
                f"MinHash function input field must be a VARCHAR field, got {len(inputs)} field "
                f"with type {inputs[0].data_type.label}"
            )
        if len(outputs) != 1:
            raise RequestError(f"MinHash function only need 1 output field, but got {len(outputs)}")
        if outputs[0].data_type is not DataType.BINARY_VECTOR:
            raise RequestError(
                f"MinHash function output field must be a BinaryVector field, but got {outputs[0].data_type.label}"
            )
        if _signing(function.params, outputs[0]).are_words and multi_analyzer_of(inputs[0]) is not None:
            raise RequestError(f"MinHash function input field {inputs[0].name} cannot have several analyzers")

    def make(self, function: FunctionSchema, schema: CollectionSchema, services: Services) -> FieldFunction:
        names = {field.name: field for field in schema.fields}
        text, signature = names[function.input_field_names[0]], names[function.output_field_names[0]]
        return SignatureMaker(function, text, signature, services)


class _MinHashParams(NamedTuple):
    """MinHash parameters: the shingle size in words or bytes, the hash function, and the permutations."""

    shingle_size: int
    are_words: bool
    hashed: Callable[[memoryview], int]
    permutations: Permutations


class SignatureMaker:
    """A MinHash function, which fills the field `signature` from the field `text`."""

    def __init__(self, function: FunctionSchema, text: FieldSchema, signature: FieldSchema, services: Services) -> None:
        self._text = text
        self._compute = services.runtime.compute
        self._signing = _signing(function.params, signature)
        self.input_ids = (text.field_id,)
        self.output_ids = (signature.field_id,)

    @cached_property
    def _waits(self) -> bool:
        return self._signing.are_words and analysis_blocks(self._text)

    async def try_out(self) -> None:
        """Build the analyzer, which validates its parameters."""
        await run_first_analysis(self._compute, self._waits, self._signatures, pa.array([""], pa.large_string()))

    async def outputs(self, inputs: Mapping[int, Column]) -> Mapping[int, Column]:
        """Return the signatures of the rows. A null counts as an empty text."""
        texts = as_texts(to_arrow(inputs[self._text.field_id]))
        return {self.output_ids[0]: Column(await self._sign(texts))}

    async def queries(self, texts: Sequence[str], params: Mapping[str, str]) -> np.ndarray:
        return await self._sign(as_texts(texts))

    async def _sign(self, texts: pa.Array) -> np.ndarray:
        return await run_analysis(self._compute, self._waits, BYTE_US * texts.nbytes, self._signatures, texts)

    def _signatures(self, texts: pa.Array) -> npt.NDArray[np.uint8]:
        signing = self._signing
        if signing.are_words:
            tokens = field_analyzer(self._text).tokens(texts)
            words = Utf8.of(tokens.terms.take(pa.array(tokens.term_numbers)))
            hashes, offsets = _hashes(words, tokens.offsets, signing)
        else:
            data, bounds = Utf8.of(texts)
            hashes, offsets = _hashes(Utf8(data, np.arange(len(data) + 1)), bounds, signing)
        return minhash_signatures.soon(hashes, offsets, signing.permutations).astype("<u4", copy=False).view(np.uint8)


def _hashes(units: Utf8, owned: Rows, signing: _MinHashParams) -> tuple[npt.NDArray[np.uint64], Rows]:
    """Return the hashes of all shingles, and the offset of each text's hashes.

    Text i has the units owned[i] to owned[i + 1], whose bytes are contiguous. A text with fewer units than the shingle
    size forms one shingle.
    """
    counts = np.diff(owned)
    shingle_counts = np.where(counts > 0, np.maximum(counts - signing.shingle_size + 1, 1), 0)
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(shingle_counts)))
    firsts = np.arange(offsets[-1]) + repeat_in_chunks(owned[:-1] - offsets[:-1], shingle_counts)
    lasts = firsts + repeat_in_chunks(np.minimum(counts, signing.shingle_size), shingle_counts)
    data, bounds = units.data.data, units.offsets
    spans = zip(bounds[firsts].tolist(), bounds[lasts].tolist(), strict=True)
    hashes = np.fromiter((signing.hashed(data[start:stop]) for start, stop in spans), np.uint64, len(firsts))
    return hashes & np.uint64(0xFFFFFFFF), offsets


# --- parameters -----------------------------------------------------------------------------------------------------
def _sha1(shingle: memoryview) -> int:
    return int.from_bytes(hashlib.sha1(shingle, usedforsecurity=False).digest()[:4], "little")


_HASHES: Final[Mapping[str, Callable[[Any], int]]] = {
    "xxhash": xxhash.xxh3_64_intdigest,
    "xxhash64": xxhash.xxh3_64_intdigest,
    "sha1": _sha1,
}


def _signing(params: Mapping[str, str], signature: FieldSchema) -> _MinHashParams:
    provided = lowercase_keys(params)
    name, level = provided.get("hash_function", "xxhash"), provided.get("token_level", "word")
    if name not in _HASHES:
        raise RequestError(f"unknown hash function: {name} (expected 'xxhash64' or 'sha1')")
    if level not in ("char", "word"):
        raise RequestError(f"unknown token_level: {level} (expected 'char' or 'word')")
    size, count = _positive(params, "shingle_size", "3"), _hash_count(params, signature)
    return _MinHashParams(size, level == "word", _HASHES[name], permutations(_whole(params, "seed", SEED), count))


def _hash_count(params: Mapping[str, str], signature: FieldSchema) -> int:
    """Return the number of hashes per signature, which must fill the field's dimension."""
    dimension = signature.dimension
    if dimension % FUNCTION_BITS:
        raise RequestError(f"MinHash function output field {signature.name}: dim {dimension} is not multiple of 32")
    count = _positive(params, "num_hashes", str(dimension // FUNCTION_BITS))
    if count * FUNCTION_BITS != dimension:
        raise RequestError(
            f"MinHash function output field {signature.name}: dim {dimension} does not match expected dim "
            f"{count * FUNCTION_BITS} (32 * num_hashes)"
        )
    return count


def _positive(params: Mapping[str, str], name: str, default: str) -> int:
    value = _whole(params, name, default)
    if value <= 0:
        raise RequestError(f"param {name}:{value} must be positive")
    return value


def _whole(params: Mapping[str, str], name: str, default: str) -> int:
    text = lowercase_keys(params).get(name, default)
    number = parse_int64(text)
    if number is None:
        raise RequestError(f"param {name}:{text} is not a number")
    return number


# --- permutations ---------------------------------------------------------------------------------------------------
_WORDS: Final = 312
_MIDDLE: Final = 156
_MASK: Final = (1 << 64) - 1
_UPPER: Final = _MASK ^ 0x7FFFFFFF


@lru_cache(maxsize=64)
def permutations(seed: int, count: int) -> Permutations:
    """Return the permutations that Milvus generates from this seed, drawing factors and addends alternately."""
    drawn = np.array(twister(seed, 2 * count), np.uint64).reshape(count, 2)
    factors = 1 + drawn[:, 0] % (PRIME - np.uint64(1))
    return Permutations(np.ascontiguousarray(factors), drawn[:, 1] % PRIME)


def twister(seed: int, count: int) -> list[int]:
    """Return the first `count` outputs of MT19937-64 (Nishimura, Tables of 64-bit Mersenne twisters).

    NumPy has only the 32-bit variant.
    """
    state = [seed & _MASK]
    for position in range(1, _WORDS):
        state.append((6364136223846793005 * (state[-1] ^ (state[-1] >> 62)) + position) & _MASK)
    found = []
    for drawn in range(count):
        at = drawn % _WORDS
        mixed = (state[at] & _UPPER) | (state[(at + 1) % _WORDS] & 0x7FFFFFFF)
        state[at] = state[(at + _MIDDLE) % _WORDS] ^ (mixed >> 1) ^ (0xB5026F5AA96619E9 if mixed & 1 else 0)
        number = state[at]
        number ^= (number >> 29) & 0x5555555555555555
        number ^= (number << 17) & 0x71D67FFFEDA60000
        number ^= (number << 37) & 0xFFF7EEE000000000
        found.append(number ^ (number >> 43))
    return found
