"""`elanus.address` works with libraries that take only a URI and create their own Milvus client.

Each library is tested if it is installed.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pymilvus
import pytest

import elanus

pytestmark = pytest.mark.slow

VECTORS = [[0.0, 1.0], [1.0, 1.0], [2.0, 1.0]]
TEXTS = ["a", "b", "c"]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    # The path of tmp_path is too long for a Unix socket.
    with tempfile.TemporaryDirectory(prefix="elanus-", dir="/tmp", ignore_cleanup_errors=True) as runtime:
        monkeypatch.setenv("ELANUS_RUNTIME_DIR", runtime)
        yield tmp_path / "my.db"


def add_alias(uri: str) -> None:
    """Register an ORM connection for libraries that mix `MilvusClient` with the ORM classes; current pymilvus does not
    share one between them.
    """
    pymilvus.connections.connect(alias=pymilvus.MilvusClient(uri)._using, uri=uri)


@pytest.mark.filterwarnings("ignore:.*ORM-style")  # which applications still use
def test_every_client_of_pymilvus_takes_the_address(folder: Path) -> None:
    uri = elanus.address(folder)
    client = pymilvus.MilvusClient(uri=uri, token="", db_name="")
    client.create_collection("notes", dimension=2, consistency_level="Strong")
    client.insert("notes", [{"id": number, "vector": vector} for number, vector in enumerate(VECTORS)])

    async def found() -> Any:
        later = pymilvus.AsyncMilvusClient(uri=uri)
        try:
            return await later.search("notes", [[2.0, 1.0]], limit=1)
        finally:
            await later.close()

    assert asyncio.run(found())[0][0]["id"] == 2
    add_alias(uri)
    assert pymilvus.Collection("notes", using=client._using).query("id >= 0", output_fields=["count(*)"])


def test_llama_index(folder: Path) -> None:
    stores = pytest.importorskip("llama_index.vector_stores.milvus", reason="needs llama-index-vector-stores-milvus")
    from llama_index.core.schema import TextNode
    from llama_index.core.vector_stores import VectorStoreQuery

    store = stores.MilvusVectorStore(uri=elanus.address(folder), dim=2)
    store.add([TextNode(text=text, embedding=vector) for text, vector in zip(TEXTS, VECTORS, strict=True)])
    found = store.query(VectorStoreQuery(query_embedding=VECTORS[2], similarity_top_k=1))
    assert [node.text for node in found.nodes] == ["c"]


def test_langchain(folder: Path) -> None:
    milvus = pytest.importorskip("langchain_milvus", reason="needs langchain-milvus")
    from langchain_core.embeddings import Embeddings

    class Known(Embeddings):
        def embed_query(self, text: str) -> list[float]:
            return VECTORS[TEXTS.index(text)]

        def embed_documents(self, texts: list[str]) -> list[list[float]]:
            return [self.embed_query(text) for text in texts]

    uri = elanus.address(folder)
    add_alias(uri)
    store = milvus.Milvus(Known(), connection_args={"uri": uri}, auto_id=True)
    store.add_texts(TEXTS)
    assert [document.page_content for document in store.similarity_search("c", k=1)] == ["c"]


def test_haystack(folder: Path) -> None:
    milvus = pytest.importorskip("milvus_haystack", reason="needs milvus-haystack")
    from haystack import Document

    uri = elanus.address(folder)
    add_alias(uri)
    store = milvus.MilvusDocumentStore(connection_args={"uri": uri})
    store.write_documents([Document(content=text, embedding=v) for text, v in zip(TEXTS, VECTORS, strict=True)])
    found = milvus.MilvusEmbeddingRetriever(document_store=store, top_k=1).run(query_embedding=VECTORS[2])
    assert [document.content for document in found["documents"]] == ["c"]


def test_mem0(folder: Path) -> None:
    mem0 = pytest.importorskip("mem0.vector_stores.milvus", reason="needs mem0ai")
    store = mem0.MilvusDB(elanus.address(folder), "", "mem0", 2, "L2", "")
    store.insert(TEXTS, VECTORS, [{"data": text, "user_id": "me"} for text in TEXTS])
    assert [found.id for found in store.search("", VECTORS[2], top_k=1, filters={"user_id": "me"})] == ["c"]
    assert [found.id for found in store.keyword_search("a", top_k=2, filters={"user_id": "me"})] == ["a"]
