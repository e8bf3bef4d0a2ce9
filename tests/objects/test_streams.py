"""Files that are too large for memory, or for one request, reach a directory and a bucket whole or not at all."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from elanus.app.config.object_store_urls import open_location
from elanus.base.errors import CorruptedError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects import file_copy, remote
from elanus.objects.checksums import checksum
from elanus.objects.file_copy import copy_file, list_range_reads, stream_file
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import ObjectExistsError, ObjectNotFoundError, ObjectStore, StreamingStore
from tests.objects.test_remote_conformance import play
from tests.support import services

pytestmark = pytest.mark.extended

DATA = np.random.default_rng(0).bytes(20 * MIB + 3)
FILE = FileRef("a/large.bin", len(DATA), checksum(DATA))
Opener = Callable[[Runtime], Awaitable[ObjectStore]]


@pytest.fixture(scope="module")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    service = services.start_minio(tmp_path_factory.mktemp("minio"))
    try:
        with patch.dict(os.environ, services.s3_environment(service.port)):
            yield
    finally:
        service.kill()


@pytest.fixture(params=["directory", "bucket"])
def open_store(request: pytest.FixtureRequest, tmp_path: Path) -> Opener:
    url = tmp_path.as_uri()
    if request.param == "bucket":
        request.getfixturevalue("minio")
        url = f"s3://{services.BUCKET}/{tmp_path.name}"
    return lambda runtime: open_location(runtime, os.environ, url, writes=True)


async def read(data: bytes, offset: int, length: int) -> bytes:
    if offset >= len(data):
        raise ObjectNotFoundError("the source is gone")
    return data[offset : offset + length]


def test_a_stream_is_stored_only_if_it_is_intact(open_store: Opener, tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = await open_store(runtime)
        assert isinstance(store, StreamingStore)

        async def stream(data: bytes, file: FileRef = FILE) -> None:
            await stream_file(runtime, list_range_reads(partial(read, data), file.size_bytes), file, store)

        for data, error in (DATA[:-1], CorruptedError), (DATA[::-1], CorruptedError), (DATA[:9], ObjectNotFoundError):
            with pytest.raises(error):
                await stream(data)
            assert await store.list("a/") == []
        await stream(DATA)
        await stream(DATA)
        with pytest.raises(ObjectExistsError):
            await stream(DATA[::-1], FileRef(FILE.key, len(DATA), checksum(DATA[::-1])))
        assert await store.get(FILE.key) == DATA

    play(scenario)
    assert not list(tmp_path.glob(".temporary/*"))


def test_an_object_beyond_one_request_is_put_in_parts(open_store: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote, "PUT_BYTES_MAX", MIB)

    async def scenario(runtime: Runtime) -> None:
        store = await open_store(runtime)
        for _ in range(2):
            await store.put(FILE.key, [DATA[:5], DATA[5:]])
        with pytest.raises(ObjectExistsError):
            await store.put(FILE.key, DATA[::-1])
        assert await store.get(FILE.key) == DATA

    play(scenario)


def test_a_copy_from_a_bucket_reads_only_ranges(open_store: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_copy, "STREAMED_BYTES_MIN", MIB)

    async def scenario(runtime: Runtime) -> None:
        source, target = MemoryObjectStore(), await open_store(runtime)
        await source.put(FILE.key, DATA)
        with patch.object(source, "map", side_effect=AssertionError("the whole file was read")):
            await copy_file(runtime, source, FILE, target, "b/copy.bin")
        assert await target.get("b/copy.bin") == DATA

    play(scenario)
