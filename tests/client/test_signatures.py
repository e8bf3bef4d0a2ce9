"""The clients as context managers, and what a type checker makes of a user's program."""

from __future__ import annotations

import ast
import asyncio
import inspect
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from pymilvus import AsyncMilvusClient, MilvusClient

import elanus
from elanus.client import signatures
from tests.support.servers import LocalServer

PROGRAM = """
from typing import assert_type
import elanus

with elanus.connect("my.db") as client:
    assert_type(client, elanus.ElanusClient)
    assert_type(client.list_collections(), list[str])
    client.search("notes", [[0.5]], limit=3, group_by_field="author", rls_principal="ada")[0][0]["id"]
    client.search("notes", [[0.5]], limt=3)  # type: ignore[call-arg]
    client.query("notes", limit="3")  # type: ignore[arg-type]

async def main() -> None:
    async with await elanus.connect_async("my.db") as client:
        assert_type(await client.has_collection("notes"), bool)
        await client.upsert("notes", {"id": 1}, partial=True)  # type: ignore[call-arg]
"""


@pytest.mark.slow
def test_with_closes_the_client(serve: Callable[..., LocalServer]) -> None:
    uri = serve().uri
    with pytest.raises(KeyError), elanus.connect(uri) as client:
        assert isinstance(client, elanus.ElanusClient)
        assert client.list_collections() == []
        raise KeyError
    with pytest.raises(Exception, match="should create connection first"):
        client.list_collections()

    async def main() -> None:
        async with await elanus.connect_async(uri) as client:
            assert await client.list_collections() == []
        with pytest.raises(Exception, match="should create connection first"):
            await client.list_collections()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("typed", "real"), [(signatures.TypedCalls, MilvusClient), (signatures.AsyncTypedCalls, AsyncMilvusClient)]
)
def test_declared_parameters_are_those_of_pymilvus(typed: type, real: type) -> None:
    for node in ast.walk(ast.parse(inspect.getsource(typed))):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.args.kwarg:
            declared = [argument.arg for argument in node.args.args]
            assert list(inspect.signature(getattr(real, node.name)).parameters)[: len(declared)] == declared


@pytest.mark.extended
def test_mypy_finds_exactly_the_marked_mistakes(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "program.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout
