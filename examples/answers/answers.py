"""Find the passages that answer a question, by hybrid full-text and dense search.

pip install sentence-transformers  # beside Elanus; `elanus import FOLDER` does the same without it
python answers.py "how do I reset the clock?" manual/*.txt
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from pymilvus import AnnSearchRequest, DataType, Function, FunctionType, MilvusClient, RRFRanker

import elanus


class Answers:
    """A collection of document passages. `embed` maps texts to a matrix with one row per text."""

    def __init__(self, client: MilvusClient, embed: Callable[[Sequence[str]], Any]) -> None:
        self.client, self.embed = client, embed
        if client.has_collection("passages"):
            return
        schema = client.create_schema(auto_id=True)
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("text", DataType.VARCHAR, max_length=65535, enable_analyzer=True)
        schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
        schema.add_field("meaning", DataType.FLOAT_VECTOR, dim=len(embed(["a text"])[0]))
        schema.add_function(Function("count_words", FunctionType.BM25, ["text"], ["words"]))
        indexes = client.prepare_index_params()
        indexes.add_index("words", metric_type="BM25")
        indexes.add_index("meaning", metric_type="COSINE")
        client.create_collection("passages", schema=schema, index_params=indexes, consistency_level="Strong")

    def add(self, documents: Iterable[str]) -> None:
        """Store the paragraphs of these documents."""
        texts = [part.strip() for document in documents for part in document.split("\n\n") if part.strip()]
        rows = [{"text": text, "meaning": vector} for text, vector in zip(texts, self.embed(texts), strict=True)]
        self.client.insert("passages", rows)

    def ask(self, question: str, limit: int = 3) -> list[str]:
        """Return the passages that best answer the question."""
        by_words = AnnSearchRequest([question], "words", {}, limit=10 * limit)
        by_meaning = AnnSearchRequest(list(self.embed([question])), "meaning", {}, limit=10 * limit)
        searches = [by_words, by_meaning]
        hits = self.client.hybrid_search("passages", searches, RRFRanker(), limit=limit, output_fields=["text"])
        return [hit["entity"]["text"] for hit in hits[0]]


if __name__ == "__main__":
    from sentence_transformers import SentenceTransformer

    answers = Answers(elanus.connect("answers.db"), SentenceTransformer("all-MiniLM-L6-v2").encode)
    answers.add(Path(name).read_text() for name in sys.argv[2:])
    sys.stdout.write("\n\n".join([*answers.ask(sys.argv[1]), ""]))
