"""The registry of schema function types. To add one, implement `contract.FunctionKind` and list it here."""

from __future__ import annotations

from typing import Final

from elanus.functions.bm25 import Bm25
from elanus.functions.contract import FunctionKind
from elanus.functions.minhash import MinHash
from elanus.functions.text_embedding import TextEmbedding
from elanus.model.types import FunctionType

KINDS: Final[dict[int, FunctionKind]] = {
    FunctionType.BM25: Bm25(),
    FunctionType.TEXT_EMBEDDING: TextEmbedding(),
    FunctionType.MINHASH: MinHash(),
}
"""Function types by their protobuf enum value."""
