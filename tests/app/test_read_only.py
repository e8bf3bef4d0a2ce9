"""A read-only store serves every acknowledged row, refuses every write, and changes no file."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import threading
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import msgspec
import pytest
from pymilvus import MilvusClient, MilvusException

import elanus
from elanus.app.server.data_directory import lock_directory, lock_for_reading
from elanus.base.errors import InUseError, StorageError
from elanus.model.caller import Caller
from elanus.model.errors import ReadOnlyError
from elanus.wire.auth.read_only import WriteGuard
from elanus.wire.rpc_table import CALLS
from tests.app.test_embedded import folder, rows, short_lives  # noqa: F401
from tests.app.test_stored import DELETED, STORED, row
from tests.support.servers import LocalServer, StartRefusedError, without_lag_warnings
from tests.support.waiting import wait_until
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow


def contents(directory: Path) -> dict[Path, tuple[bytes, int]]:
    """Return each file's bytes, and the modification time of each file and directory."""
    paths = (directory, *directory.rglob("*"))
    return {path: (path.read_bytes() if path.is_file() else b"", path.stat().st_mtime_ns) for path in paths}


def keys_of(client: MilvusClient, collection: str = "notes") -> list[int]:
    return sorted(one["id"] for one in client.query(collection, "id >= 0", ["id"], consistency_level="Strong"))


@pytest.mark.parametrize("version", [pytest.param("1", marks=pytest.mark.extended), "2"])
def test_killed_store_of_an_older_format_is_served_unchanged(version: str, tmp_path: Path) -> None:
    shutil.unpack_archive(STORED / f"{version}.tar.gz", tmp_path)
    before = contents(tmp_path)
    with ExitStack() as stack:
        server = LocalServer(tmp_path, "--read-only").wait_ready()
        stack.callback(server.kill)
        client = stack.enter_context(closing(MilvusClient(server.uri)))
        client.release_collection("everything")
        client.load_collection("everything")
        assert keys_of(client, "everything") == sorted(set(range(90)) - DELETED)
        assert client.search("everything", [row(70)["dense"]], anns_field="dense", limit=1)[0][0].id == 70
        with pytest.raises(MilvusException, match="read-only"):
            client.insert("everything", [row(0)])
        assert RestClient(server.address).ask("collections/drop", collectionName="everything")["code"] == 1400
        assert server.stop() == 0 and not without_lag_warnings(server.errors())
    assert contents(tmp_path) == before


@pytest.mark.parametrize("has_lock_file", [True, False])
def test_readers_share_a_store_that_no_writer_holds(has_lock_file: bool, tmp_path: Path) -> None:
    for name in ("meta.db", *["LOCK"] * has_lock_file):
        (tmp_path / name).touch()
    readers = [lock_for_reading(str(tmp_path)) for _ in range(2)]
    for reader in readers:
        with pytest.raises(InUseError, match="read-only"):
            lock_directory(str(tmp_path))
        reader.release()
    writer = lock_directory(str(tmp_path))
    with pytest.raises(InUseError, match=f"by process {os.getpid()}"):
        lock_for_reading(str(tmp_path))
    writer.release()


def test_every_mutating_call_is_refused() -> None:
    guard, passed = WriteGuard(is_read_only=True, reader_token=""), set()
    for name in (name for name, call in CALLS.items() if call.mutates):
        with suppress(ReadOnlyError):
            guard(name, Caller())
            passed.add(name)
    assert passed == {f"{verb}{noun}" for verb in ("Load", "Release") for noun in ("Collection", "Partitions")}


@pytest.mark.extended
def test_store_killed_during_writes_is_whole_on_a_read_only_mount(tmp_path: Path) -> None:
    mount = (
        "unshare",
        "-rm",
        "sh",
        "-c",
        'mount --bind -o ro "$0" "$0" && ! touch "$0/x" 2>&- && exec "$@"',
        str(tmp_path),
    )
    if not shutil.which("unshare") or subprocess.run([*mount, "true"], capture_output=True).returncode:
        pytest.skip("needs a private mount namespace")
    writer, acknowledged = LocalServer(tmp_path, "--set", "segment.flush_idle_s=0.1").wait_ready(), []
    rest = RestClient(writer.address)

    def write() -> None:
        with suppress(OSError, HTTPException):
            rest.data("collections/create", collectionName="notes", dimension=2)
            for first in range(0, 16_000, 10):
                rest.data("entities/insert", collectionName="notes", data=rows(first, 10))
                acknowledged.extend(range(first, first + 10))
                if first == 200:
                    rest.data("collections/flush", collectionName="notes")

    thread = threading.Thread(target=write)
    thread.start()
    try:
        wait_until(lambda: len(acknowledged) > 500)
    finally:
        writer.kill()
        thread.join()
    before = contents(tmp_path)
    with ExitStack() as stack:
        readers = [LocalServer(tmp_path, "--read-only", prefix=prefix) for prefix in (mount, ())]
        for reader in readers:
            stack.callback(reader.kill)
        for reader in readers:
            with closing(MilvusClient(reader.wait_ready().uri)) as client:
                assert keys_of(client) in (acknowledged, list(range(len(acknowledged) + 10)))
        with pytest.raises(StartRefusedError, match="opened it read-only"):
            LocalServer(tmp_path).wait_ready()
        assert restore_status(readers[0].address) == (409, True)
        assert [reader.stop() for reader in readers] == [0, 0]
    assert contents(tmp_path) == before


def restore_status(address: str) -> tuple[int, bool]:
    """Return the HTTP status of a call of `elanus restore`, and whether it names the cause."""
    with closing(HTTPConnection(address, timeout=30)) as connection:
        connection.request("POST", "/elanus/end_restore", msgspec.msgpack.encode(1))
        response = connection.getresponse()
        return response.status, b"read-only" in response.read()


@pytest.mark.parametrize("loopback", ["false", pytest.param("true", marks=pytest.mark.extended)])
def test_embedded_readers_and_writers(folder: Path, loopback: str, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    monkeypatch.setenv("ELANUS_EMBEDDED_LOOPBACK", loopback)
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "60")

    def assert_refuses_writes(client: MilvusClient) -> None:
        for write in (lambda: client.insert("notes", rows(9, 1)), lambda: client.drop_collection("notes")):
            with pytest.raises(MilvusException, match="read-only"):
                write()

    async def insert_asynchronously() -> None:
        client = await elanus.connect_async(folder, read_only=True)
        with pytest.raises(MilvusException, match="read-only"):
            await client.insert("notes", rows(9, 1))
        await client.close()

    with pytest.raises(StorageError, match="no Elanus store"):
        elanus.connect(folder, read_only=True)
    assert not folder.exists()

    # Through a writer's helper.
    with closing(elanus.connect(folder)) as writer, closing(elanus.connect(folder, read_only=True)) as reader:
        writer.create_collection("notes", 2)
        writer.insert("notes", rows(0, 3))
        assert keys_of(reader) == [0, 1, 2]
        assert_refuses_writes(reader)
        asyncio.run(insert_asynchronously())
        with pytest.raises(MilvusException, match="read-only"):
            reader.release_collection("notes")
        writer.close()
        elanus.stop(folder)
        before = contents(folder)

        # The reader starts a helper of its own, which keeps writers out.
        assert keys_of(reader) == [0, 1, 2]
        assert_refuses_writes(reader)
        with pytest.raises(InUseError, match="open read-only"):
            elanus.connect(folder)
        assert contents(folder) == before

    # An unused read-only helper gives way.
    with closing(elanus.connect(folder)) as writer:
        writer.insert("notes", rows(3, 1))
        assert keys_of(writer) == [0, 1, 2, 3]


def test_server_address_cannot_be_opened_read_only() -> None:
    with pytest.raises(StorageError, match="--read-only"):
        elanus.connect("http://127.0.0.1:1", read_only=True)
