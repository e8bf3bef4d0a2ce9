"""The conformance suite for plug-in embedding and reranking models.

Install the plug-in's package, then call `check_embedding` or `check_reranker` with the model's name. The model runs in
the caller's process here, but in a separate process in a server.
"""

from __future__ import annotations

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


def check_embedding(name: str, dimension: int) -> None:
    """Raise a descriptive AssertionError if the installed embedding model `name` cannot fill a field."""
    worker = ModelWorker(EMBEDDINGS, name)
    for are_queries in (False, True):
        together = _answer(worker, Task(list(TEXTS), are_queries=are_queries))
        assert together.shape == (len(TEXTS), dimension), f"{len(TEXTS)} texts give an array of {together.shape}"
        for place, text in enumerate(TEXTS):
            alone = _answer(worker, Task([text], are_queries=are_queries))[0]
            _same(alone, together[place], f"the vector of {text[:40]!r} depends on the texts beside it")
    assert len(_answer(worker, Task(["text"] * BATCH))) == BATCH


def check_reranker(name: str) -> None:
    """Raise a descriptive AssertionError if the installed reranking model `name` cannot rank hits."""
    worker = ModelWorker(RERANKERS, name)
    for query in (TEXTS[0], TEXTS[-1]):
        together = _answer(worker, Task(list(TEXTS), query))
        assert together.size == len(TEXTS), f"{len(TEXTS)} texts give an array of {together.shape}"
        for place, text in enumerate(TEXTS):
            alone = _answer(worker, Task([text], query))
            _same(alone, together[place : place + 1], f"the score of {text[:40]!r} depends on the texts beside it")
    question, answer, nothing = TEXTS[:3]
    scores = _answer(worker, Task([answer, nothing], question))
    assert scores[0] > scores[1], "a text that answers the query scores no higher than one that says nothing"


def _answer(worker: ModelWorker, task: Task) -> npt.NDArray[Any]:
    """Run a task through the same encoding that a server uses."""
    told = msgspec.msgpack.decode(worker.answer(msgspec.msgpack.encode(task)), type=ArrayReply)
    values = np.frombuffer(told.data, told.dtype).reshape(told.shape)
    assert np.isfinite(values).all(), "a number is missing, or none"
    return values


def _same(one: npt.NDArray[Any], other: npt.NDArray[Any], fault: str) -> None:
    np.testing.assert_allclose(one.reshape(-1), other.reshape(-1), rtol=TOLERANCE, atol=TOLERANCE, err_msg=fault)
