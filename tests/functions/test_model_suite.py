"""The public model conformance suite accepts the example and bundled models, and rejects faulty ones."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from elanus.model.errors import RequestError
from elanus.testing.conformance.models import check_embedding, check_reranker
from tests.support.packages import example, install, on_path

OTHERS = """
import numpy as np

def centred(texts):
    vectors = np.array([[len(text), 1.0] for text in texts])
    return vectors - vectors.mean(axis=0)

def endless(texts):
    return np.full((len(texts), 2), np.inf)

def equal(query, texts):
    return np.zeros(len(texts))
"""


@pytest.fixture(autouse=True)
def installed(tmp_path: Path) -> Iterator[None]:
    embeddings = {"words": "elanus_words:Words", "centred": "others:centred", "endless": "others:endless"}
    rerankers = {"shared-words": "elanus_words:shared_words", "equal": "others:equal"}
    modules = {"elanus_words": example("words"), "others": OTHERS}
    install(tmp_path, modules, {"elanus.embeddings": embeddings, "elanus.rerankers": rerankers})
    with on_path(tmp_path):
        yield


def test_the_example_is_accepted() -> None:
    check_embedding("words", 256)
    check_reranker("shared-words")


def test_faults_are_rejected() -> None:
    with pytest.raises(AssertionError, match="depends on the texts beside it"):
        check_embedding("centred", 2)
    with pytest.raises(AssertionError, match="a number is missing"):
        check_embedding("endless", 2)
    with pytest.raises(AssertionError, match=r"7 texts give an array of \(7, 256\)"):
        check_embedding("words", 255)
    with pytest.raises(AssertionError, match="scores no higher"):
        check_reranker("equal")
    with pytest.raises(RequestError, match="no installed package"):
        check_reranker("words")


@pytest.mark.extended
def test_bundled_models_are_accepted() -> None:
    """Their weights come from the Hugging Face hub."""
    check_embedding("all-MiniLM-L6-v2", 384)
    check_reranker("ms-marco-MiniLM-L6-v2")
