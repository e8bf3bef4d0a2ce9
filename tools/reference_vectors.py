"""Record sentence-transformers' results for the models and texts of `tests/functions/test_hub_models.py`.

Run `python tools/reference_vectors.py` in an environment of its own, after `pip install sentence-transformers`.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

FILE = Path(__file__).resolve().parents[1] / "tests" / "functions" / "reference_vectors.npz"
EMBEDDING_MODELS = (
    "sentence-transformers/all-MiniLM-L6-v2",
    "intfloat/e5-small-v2",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
)
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
QUERY = "how to bake"
TEXTS = [
    "Bread needs flour, water and time.",
    "  Don't  panic,\tÉlan!\nC++ costs $3.50 ",
    "Как испечь хлеб?",
    "Größere Vögel jagen nachts.",
    "今天天气很好 — a\u0301 שלום 👩\u200d🚀 ﬁ ①",
    "a",
    " ".join(f"Kite number {number} hovers." for number in range(120)),  # longer than any of the models reads
]


def main() -> None:
    import sentence_transformers as library

    results = {name: library.SentenceTransformer(name).encode(TEXTS, batch_size=1) for name in EMBEDDING_MODELS}
    results[RERANKER] = library.CrossEncoder(RERANKER).predict([(QUERY, text) for text in TEXTS], batch_size=1)
    np.savez(FILE, version=library.__version__, **results)


if __name__ == "__main__":
    main()
