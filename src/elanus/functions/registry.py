"""The types of functions of schemas. A new one is a module with a `contract.FunctionKind`, and a line here."""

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
"""By their numbers."""
