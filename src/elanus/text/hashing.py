"""The hashes of terms, from which BM25's dimensions are made."""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa

from elanus.base.array_types import Uints32
from elanus.model.channel import CRC_TABLE, HASHED_BYTES_MAX, hash_keys
from elanus.text.native import KERNEL, request_kernel
from elanus.text.splitting import Utf8

_CRC_STEPS: Final = CRC_TABLE.astype(np.int64)


def hash_terms(terms: pa.Array) -> Uints32:
    """Return the CRC-32 of each term's first 100 bytes, as `hash_keys` does. `terms` are large_string."""
    text = Utf8.of(terms)
    if not request_kernel(len(text.data)):
        return hash_keys(terms)
    hashes = np.empty(len(terms), np.uint32)
    KERNEL.entries["hash_terms"](text.data, text.offsets, len(terms), HASHED_BYTES_MAX, _CRC_STEPS, hashes)
    return hashes
