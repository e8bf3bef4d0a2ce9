"""Bulk loading into a store on this machine: writes files that its server ingests with import jobs.

Inserted rows are written to disk at least three times: to the WAL, to segments, and again by compaction. An import
creates segments directly. The files are Arrow IPC, which the server maps without conversion.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from uuid import uuid4

import pyarrow as pa
import pyarrow.ipc

from elanus.base.errors import ElanusError
from elanus.base.limits import GIB
from elanus.base.platform import SYSTEM
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.system import local_files
from elanus.exchange.client import MilvusServer, key_values
from elanus.model.imports import WAIT_FOR_INDEX, ImportState
from elanus.wire.convert.imports import STATES
from elanus.wire.proto.messages import messages

DIRECTORY: Final = "handed-over"
"""Staging directory in the object store. This module owns everything in it."""
FILE_BYTES: Final = 4 * GIB
"""Size at which a file is closed and imported before the next one is written."""
POLL_S: Final = 0.05
POLL_S_MAX: Final = 1.0


def bulk_import_batches(
    client: Any, objects: str, collection: str, batches: Iterable[pa.RecordBatch], progress: Callable[[int], None]
) -> int:
    """Import all rows into the collection and return their number. `objects` is the object store's directory.

    `progress` receives a row count in which rows that are staged but not yet imported count half. Raises ElanusError,
    with the server's message if it rejects the data.
    """
    server, written, taken_in = MilvusServer(client), 0, 0

    def counted() -> Iterator[pa.RecordBatch]:
        nonlocal written
        for batch in batches:
            yield batch
            written += batch.num_rows
            progress((written + taken_in) // 2)

    with shared_directory(f"{objects}/{DIRECTORY}"):
        rest = unify_batch_types(counted())
        first = next(rest, None)
        while first is not None:
            name = f"{DIRECTORY}/{uuid4().hex}.arrow"
            try:
                count, first = _write(f"{objects}/{name}", first, rest)
                for percent in _run_import(server, collection, name):
                    progress((written + taken_in + count * percent // 100) // 2)
            except Exception as error:
                if not hasattr(error, "message"):  # pymilvus and Elanus errors both have one
                    raise
                there = f" ({taken_in:,} rows before them are written)" if taken_in else ""
                raise ElanusError(error.message.replace(name, "the table") + there) from error
            finally:
                local_files().remove(f"{objects}/{name}")
            taken_in += count
    return taken_in


@contextmanager
def shared_directory(path: str) -> Iterator[None]:
    """Hold a shared lock on the staging directory, first deleting files left by killed processes.

    Every user holds a lock that ends with its process, so getting an exclusive lock proves that there is no other user.
    """
    os.makedirs(SYSTEM.native_path(path), exist_ok=True)
    descriptor = SYSTEM.open_directory_lock(path)
    try:
        with suppress(BlockingIOError):
            SYSTEM.lock(descriptor, wait=False)
            for name in os.listdir(SYSTEM.native_path(path)):
                local_files().remove(f"{path}/{name}")
            SYSTEM.unlock(descriptor)
        SYSTEM.lock(descriptor, wait=True, shared=True)
        yield
    finally:
        os.close(descriptor)


def _write(path: str, first: pa.RecordBatch, others: Iterator[pa.RecordBatch]) -> tuple[int, pa.RecordBatch | None]:
    """Write batches with the schema of `first` to one file, up to `FILE_BYTES`.

    Return the number of rows written and the first batch that was not.
    """
    count, batch = 0, first
    with pa.OSFile(SYSTEM.native_path(path), "wb") as file, pa.ipc.new_file(file, first.schema) as writer:
        while True:
            writer.write_batch(batch)
            count += batch.num_rows
            batch = next(others, None)
            if batch is None or batch.schema != first.schema or file.tell() >= FILE_BYTES:
                return count, batch


def unify_batch_types(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Cast each batch to the previous batch's types if that is lossless, since a schema change starts a new file."""
    known: pa.Schema | None = None
    for actual in batches:
        batch = actual
        if known is not None and actual.schema != known and all(map(_may_hold, known.types, actual.schema.types)):
            with suppress(pa.ArrowException):  # an integer with no exact float
                batch = actual.cast(known)
        known = batch.schema
        yield batch


def _may_hold(known: pa.DataType, actual: pa.DataType) -> bool:
    if pa.types.is_large_list(known) and pa.types.is_large_list(actual):
        return _may_hold(known.value_type, actual.value_type)
    are_numbers = pa.types.is_float64(known) and pa.types.is_integer(actual)
    return bool(known == actual or pa.types.is_null(actual) or are_numbers)


def _run_import(server: MilvusServer, collection: str, name: str) -> Iterator[int]:
    """Start an import of the file and yield its progress in percent until it completes."""
    options = key_values({WAIT_FOR_INDEX: "false"})
    request = messages().ImportRequest(collection_name=collection, files=[name], options=options)
    reply = server.call("Import", request.SerializeToString(), is_idempotent=False)
    (job_id,) = messages().ImportResponse.FromString(reply).tasks
    query = messages().GetImportStateRequest(task=job_id).SerializeToString()
    backoff = Backoff(None, POLL_S, POLL_S_MAX)
    while True:
        state = messages().GetImportStateResponse.FromString(server.call("GetImportState", query))
        infos = {pair.key: pair.value for pair in state.infos}
        if state.state == STATES[ImportState.FAILED]:
            raise ElanusError(infos["failed_reason"])
        yield int(infos["progress_percent"])
        if state.state == STATES[ImportState.COMPLETED]:
            return
        time.sleep(backoff.next_s())
