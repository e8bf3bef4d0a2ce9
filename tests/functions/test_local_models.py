"""Local models from installed packages, each in its own process: requests and failure handling."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.base.process.subprocess_rpc import CompanionError, RpcSubprocess
from elanus.base.telemetry.events import QUIET
from elanus.functions.providers.allowlist import ProviderPolicy
from elanus.functions.providers.local import LocalModels, Task, _ModelKey
from elanus.functions.providers.models import Models
from elanus.model.errors import FunctionUnavailableError, RequestError
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from tests.functions.model_worlds import VECTOR, with_models
from tests.support.packages import install, on_path, python_path

pytestmark = pytest.mark.slow

PACKAGE = """
import os
import numpy as np

def lengths(texts):
    print("this is not an answer")
    if "bad" in texts:
        raise KeyError("bad text")
    if "end" in texts:
        os._exit(3)
    return [[len(text), os.getpid()] + [0.0] * 14 for text in texts]

class Sided:
    def __call__(self, texts):
        return np.zeros((len(texts), 16), np.int8)
    def embed_queries(self, texts):
        return np.ones((len(texts), 16), np.int8)

def overlap(query, texts):
    return [len(set(query) & set(text)) for text in texts]

def broken(texts):
    return [1.0]
"""
EMBEDDINGS = {"Lengths": "beside:lengths", "sided": "beside:Sided", "broken": "beside:broken", "gone": "nowhere:x"}


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    names = {"elanus.embeddings": EMBEDDINGS, "elanus.rerankers": {"overlap": "beside:overlap"}}
    install(tmp_path, {"beside": PACKAGE}, names)
    monkeypatch.setenv("PYTHONPATH", python_path(tmp_path))
    with on_path(tmp_path):
        yield


async def embed(models: Models, name: str, texts: list[str], field: FieldSchema = VECTOR, **more: Any) -> np.ndarray:
    return await models.embedder({"provider": "local", "model_name": name}, field).embed(pa.array(texts), **more)


def test_model_process_survives_errors_and_is_restarted_after_exit() -> None:
    async def work(models: Models) -> None:
        async def process(text: str) -> int:
            vectors = await embed(models, "lengths", [text, "four"] * 40)
            assert vectors[:, 0].tolist() == [len(text), 4] * 40
            return int(vectors[0, 1])

        first = await process("a")
        assert first != os.getpid()
        with pytest.raises(CompanionError, match="local model Lengths: KeyError: 'bad text'"):
            await embed(models, "lengths", ["bad"])
        assert await process("ab") == first
        with pytest.raises(CompanionError, match="its process ended"):
            await embed(models, "lengths", ["end"])
        second = await process("abc")
        assert second != first
        os.kill(second, signal.SIGKILL)
        outcomes = await asyncio.gather(process("a"), process("ab"), return_exceptions=True)
        assert all(isinstance(one, int | CompanionError) for one in outcomes)
        assert await process("abcd") != second

    with_models(work)


def test_model_can_embed_queries_differently_and_return_int8() -> None:
    field = FieldSchema(101, "vector", DataType.INT8_VECTOR, type_params={"dim": "16"})

    async def work(models: Models) -> tuple[np.ndarray, np.ndarray]:
        return await embed(models, "sided", ["a"], field), await embed(models, "sided", ["a"], field, are_queries=True)

    (stored, searched), _ = with_models(work)
    assert stored.dtype == np.int8
    assert (stored == 0).all()
    assert (searched == 1).all()


def test_scores() -> None:
    async def work(models: Models) -> np.ndarray:
        judge = models.reranker({"provider": "LOCAL", "model_name": "overlap"})
        return await judge.scores(["abc", "x"], [3, 1], pa.array(["ab", "c", "", "xyz"]))

    assert with_models(work)[0].tolist() == [2, 1, 0, 1]


@pytest.mark.parametrize(
    ("name", "kind", "text"),
    [
        ("broken", FunctionUnavailableError, "local model broken gives a wrong answer"),
        ("gone", CompanionError, "local model gone: ModuleNotFoundError: No module named 'nowhere'"),
        ("sided", RequestError, "model output is Int8Vector, field type is FloatVector"),
        (
            "none",
            RequestError,
            "the entry points elanus.embeddings are: Lengths, all-MiniLM-L6-v2, broken, gone, sided",
        ),
    ],
)
def test_unusable_models_are_rejected(name: str, kind: type[ElanusError], text: str) -> None:
    async def work(models: Models) -> None:
        await embed(models, name, ["a"])

    with pytest.raises(kind, match=text):
        with_models(work)


@pytest.mark.parametrize(
    ("read_workers", "budget_mib", "setting", "expected"),
    [(0, 4000, 0, [1, 1]), (2, 4000, 0, [1, 3]), (2, 800, 0, [1, 2]), (0, 400, 2, [2, 2]), (2, 4000, 1, [1, 1])],
)
def test_busy_plugin_gets_more_processes_within_the_budget(
    monkeypatch: pytest.MonkeyPatch, read_workers: int, budget_mib: int, setting: int, expected: list[int]
) -> None:
    monkeypatch.setattr(RpcSubprocess, "measure_memory", lambda _: 100 * MIB)

    async def work(models: Models) -> list[int]:
        runtime = models.local._runtime
        monkeypatch.setattr(runtime.memory, "limit_bytes", budget_mib * MIB)
        local = LocalModels(
            runtime, ProviderPolicy(), QUIET, count_read_workers=lambda: read_workers, plugin_processes_max=setting
        )
        key = _ModelKey("elanus.embeddings", "Lengths", "")

        async def count_processes() -> int:
            # `run` would first wait for a thread, so its calls need not overlap.
            outputs = await asyncio.gather(*(local._call_plugin(key, Task(["a"]), "") for _ in range(6)))
            return len({vectors[0, 1] for vectors in outputs})

        return [await count_processes(), await count_processes()]

    assert with_models(work)[0] == expected, "without the setting, one process until its size is known"
