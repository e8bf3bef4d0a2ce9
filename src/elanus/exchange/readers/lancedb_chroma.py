"""Reads tables from LanceDB and Chroma stores through their own packages."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import pyarrow as pa

from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.json_tables import batch_of, chroma_rows

BATCH_ROWS: Final = 1000
_CHROMA: Final = "chroma.sqlite3"
_LANCE: Final = ".lance"

Batches = Callable[[], Iterator[pa.RecordBatch]]


def stored_table(path: str) -> Batches | None:
    """Open the table DIRECTORY/NAME, or the only table in DIRECTORY. Return None if the path is not such a store.

    Raises UnreadableError if the table is missing or ambiguous, or the package is not installed.
    """
    path = path.rstrip("/")
    directory, name = os.path.split(path)
    if os.path.exists(f"{path}/{_CHROMA}"):
        return _chroma(path, "")
    if os.path.exists(f"{directory or '.'}/{_CHROMA}") and not os.path.exists(path):
        return _chroma(directory or ".", name)
    if os.path.isdir(path) and path.endswith(_LANCE):
        return _lance(directory or ".", name.removesuffix(_LANCE))
    if os.path.isdir(f"{path}{_LANCE}"):
        return _lance(directory or ".", name)
    if os.path.isdir(path) and any(entry.endswith(_LANCE) for entry in os.listdir(path)):
        return _lance(path, "")
    return None


def _chosen(directory: str, name: str, names: Sequence[str]) -> str:
    if name in names or (not name and len(names) == 1):
        return name or names[0]
    raise UnreadableError(f"{directory} holds the tables {', '.join(names) or '(none)'}: name one, as {directory}/NAME")


def _missing(directory: str, package: str) -> UnreadableError:
    return UnreadableError(f"{directory}: reading this store needs its package: pip install {package}")


def _lance(directory: str, name: str) -> Batches:
    try:
        import lancedb
    except ImportError:
        raise _missing(directory, "lancedb") from None
    names = sorted(entry.removesuffix(_LANCE) for entry in os.listdir(directory) if entry.endswith(_LANCE))
    table = lancedb.connect(directory).open_table(_chosen(directory, name, names))
    return lambda: iter(table.search().to_batches(BATCH_ROWS))


def _chroma(directory: str, name: str) -> Batches:
    try:
        import chromadb
    except ImportError:
        raise _missing(directory, "chromadb") from None
    settings = chromadb.Settings(anonymized_telemetry=False)
    store = chromadb.PersistentClient(directory, settings=settings)
    names = sorted(getattr(one, "name", one) for one in store.list_collections())
    collection = store.get_collection(_chosen(directory, name, names), embedding_function=None)
    return lambda: _chroma_batches(collection)


def _chroma_batches(collection: Any) -> Iterator[pa.RecordBatch]:
    """Yield batches of ids, documents, embeddings, and one column per metadata key."""
    start = 0
    while (page := collection.get(limit=BATCH_ROWS, offset=start, include=["documents", "embeddings", "metadatas"]))[
        "ids"
    ]:
        batch = batch_of(chroma_rows({**page, "embeddings": None}))
        if page["embeddings"] is not None:
            batch = batch.append_column("embedding", pa.array(list(page["embeddings"]), pa.list_(pa.float32())))
        yield batch
        start += len(page["ids"])
