"""The conformance suite for plug-in embedding and reranking models.

Install the plug-in's package, then call `check_embedding` or `check_reranker` with the model's name. The model runs in
the caller's process here, but in a separate process in a server.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.functions.providers.local import BATCH, EMBEDDINGS, RERANKERS, ArrayReply, Task
from elanus.functions.providers.worker import ModelWorker

TEXTS: Final = (
    "How many people live in Berlin?",
    "3,520,031 people live in Berlin.",
    "a",
    " ",
    "\0",
    "今天天气很好 — a\u0301 שלום 👩\u200d🚀",
    "word " * 13_000,
)
"""Texts in various scripts, from the shortest to the longest that a field can hold."""
TOLERANCE: Final = 1e-4


def check_embedding(name: str, dimension: int, texts: Sequence[str] = ()) -> None:
    """Raise a descriptive AssertionError if the installed embedding model `name` cannot fill a field.

    `texts` are samples of the author's, which are tried beside `TEXTS`.
    """
    worker, samples = ModelWorker(EMBEDDINGS, name), [*TEXTS, *texts]
    for are_queries in (False, True):
        batched = _call_worker(worker, Task(samples, are_queries=are_queries))
        assert batched.shape == (len(samples), dimension), f"{len(samples)} texts give an array of {batched.shape}"
        for position, text in enumerate(samples):
            alone = _call_worker(worker, Task([text], are_queries=are_queries))[0]
            _same(alone, batched[position], f"the vector of {text[:40]!r} depends on the texts beside it")
    assert len(_call_worker(worker, Task(["text"] * BATCH))) == BATCH


def check_reranker(name: str) -> None:
    """Raise a descriptive AssertionError if the installed reranking model `name` cannot rank hits."""
    worker = ModelWorker(RERANKERS, name)
    for query in (TEXTS[0], TEXTS[-1]):
        batched = _call_worker(worker, Task(list(TEXTS), query))
        assert batched.size == len(TEXTS), f"{len(TEXTS)} texts give an array of {batched.shape}"
        for position, text in enumerate(TEXTS):
            alone = _call_worker(worker, Task([text], query))
            _same(alone, batched[position : position + 1], f"the score of {text[:40]!r} depends on the texts beside it")
    question, outcome, nothing = TEXTS[:3]
    scores = _call_worker(worker, Task([outcome, nothing], question))
    assert scores[0] > scores[1], "a text that answers the query scores no higher than one that says nothing"


def _call_worker(worker: ModelWorker, task: Task) -> npt.NDArray[Any]:
    """Run a task through the same encoding that a server uses."""
    result = msgspec.msgpack.decode(worker.handle(msgspec.msgpack.encode(task)), type=ArrayReply)
    assert not result.refusal, result.refusal
    values = np.frombuffer(result.data, result.dtype).reshape(result.shape)
    assert np.isfinite(values).all(), "a number is missing, or none"
    return values


def _same(one: npt.NDArray[Any], other: npt.NDArray[Any], fault: str) -> None:
    np.testing.assert_allclose(one.reshape(-1), other.reshape(-1), rtol=TOLERANCE, atol=TOLERANCE, err_msg=fault)
