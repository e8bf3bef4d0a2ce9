"""`elanus.connect`: the embedded server starts on demand, serves many processes, survives kill -9 and exits
when idle.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pymilvus
import pytest

import elanus
from elanus.app import embedded_link
from elanus.app.cli import main
from elanus.app.embedded_endpoint import join_helper, runtime_directory
from elanus.app.server.data_directory import lock_directory
from elanus.app.server.embedded_jobs import SILENT_CPU_S_MAX, STALL_S, ProgressWatch
from elanus.base.errors import ElanusError, InUseError, StorageError
from elanus.base.process.directory_lock import DirectoryLock
from elanus.exchange.readers import file_readers
from elanus.exchange.tables import bulk_import, table_import
from tests.support.directories import find_files
from tests.support.servers import LocalServer
from tests.support.waiting import WAIT_S_MAX, wait_until

pytestmark = pytest.mark.slow

IDLE_EXIT_S = 1.0
KILLS = 5
CALLS_BETWEEN_KILLS = 20
THREE_PROCESSES = """
import os, sys, elanus, pymilvus
for first in (0, 100, 200):
    if os.fork() == 0:
        client = elanus.connect(sys.argv[1])
        if not client.has_collection("notes"):
            client.create_collection("notes", dimension=2, metric_type="L2", consistency_level="Strong")
        client.insert("notes", [{"id": first + number, "vector": [1.0, 2.0]} for number in range(100)])
        client.close()
        os._exit(0)
sys.exit(any([os.wait()[1] for _ in range(3)]))
"""


@pytest.fixture(autouse=True)
def short_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", str(IDLE_EXIT_S))


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    # The path of tmp_path is too long for a Unix socket.
    with tempfile.TemporaryDirectory(prefix="elanus-", dir="/tmp", ignore_cleanup_errors=True) as socket_dir:
        monkeypatch.setenv("ELANUS_RUNTIME_DIR", socket_dir)
        path = tmp_path / "demo.db"
        yield path
        gc.collect()
        for link in embedded_link._addressed.values():
            link.close()  # otherwise it would keep restarting the server
        embedded_link._addressed.clear()
        with contextlib.suppress(OSError, ValueError):
            os.kill(helper_pid(path), signal.SIGKILL)


def helper_pid(directory: Path) -> int:
    return int(Path(runtime_directory(os.path.realpath(directory)), "LOCK").read_text())


def is_gone(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def rows(first: int, count: int) -> list[dict[str, Any]]:
    return [{"id": number, "vector": [float(number), 1.0]} for number in range(first, first + count)]


def count(client: Any) -> int:
    return int(client.query("notes", filter="", output_fields=["count(*)"])[0]["count(*)"])


def make_notes(client: Any) -> None:
    client.create_collection("notes", dimension=2, metric_type="L2", consistency_level="Strong")


def test_rows_persist_after_embedded_server_exits(folder: Path) -> None:
    client = elanus.connect(folder)
    make_notes(client)
    client.insert("notes", rows(0, 10))
    assert count(client) == 10
    pid = helper_pid(folder)
    client.close()
    wait_until(lambda: is_gone(pid))
    client = elanus.connect(folder)
    assert count(client) == 10
    assert helper_pid(folder) != pid
    client.close()


def write_vectors(client: Any, row_count: int) -> None:
    index = client.prepare_index_params("vector", index_type="IVF_FLAT", metric_type="L2", params={"nlist": 8})
    schema = client.create_schema().add_field("id", pymilvus.DataType.INT64, is_primary=True)
    schema.add_field("vector", pymilvus.DataType.FLOAT_VECTOR, dim=128)
    client.create_collection(f"rows{row_count}", schema=schema, index_params=index)
    vectors = np.random.default_rng(1).random((row_count, 128), np.float32)
    elanus.write(client, f"rows{row_count}", {"id": np.arange(row_count), "vector": vectors})


def test_helper_indexes_a_long_wal_before_it_exits(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_FINISH_JOBS", "true")
    client = elanus.connect(folder)
    write_vectors(client, 3000)
    write_vectors(client, 10)
    pid = helper_pid(folder)
    client.close()
    wait_until(lambda: is_gone(pid))
    assert len(find_files(folder, "index-*")) == len(find_files(folder, "vector-*")) == 1


def test_helper_does_not_bring_a_removed_directory_back(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_FINISH_JOBS", "true")
    client = elanus.connect(folder)
    write_vectors(client, 3000)
    pid = helper_pid(folder)
    shutil.rmtree(folder)
    client.close()
    wait_until(lambda: is_gone(pid))
    assert not folder.exists()


def test_helper_waits_only_for_jobs_that_progress() -> None:
    def stalls_at(state: Callable[[int], int], cpu_share: float) -> int | None:
        watch = ProgressWatch()
        return next((now for now in range(5000) if watch.is_stalled(state(now), now, cpu_share * now)), None)

    assert stalls_at(lambda now: now // 20, 0) is None
    assert stalls_at(lambda now: now // 600, 1) is None
    assert stalls_at(lambda _: 0, 0.001) == STALL_S + 1
    assert stalls_at(lambda now: now % 2, 0) == STALL_S + 2
    assert stalls_at(lambda _: 0, 1) == SILENT_CPU_S_MAX + STALL_S + 1


def test_stop_ends_the_helper_unless_another_process_uses_it(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "600")
    assert not elanus.stop(folder) and not folder.exists()
    client = elanus.connect(folder)
    elanus.address(folder)
    make_notes(client)
    client.insert("notes", rows(0, 10))
    joined = join_helper(runtime_directory(os.path.realpath(folder)))
    assert joined is not None
    with joined[0], pytest.raises(InUseError, match="has clients"):
        elanus.stop(folder)
    assert elanus.stop(folder)
    DirectoryLock.acquire(str(folder)).release()
    assert not elanus.stop(folder)
    assert count(client) == 10
    client.close()


def test_helper_without_a_client_gives_way(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "600")
    client = elanus.connect(folder)
    with pytest.raises(InUseError, match="has clients"):
        lock_directory(str(folder))
    client.close()
    lock_directory(str(folder)).release()
    elanus.connect(folder).close()
    main(["check", str(folder)])
    assert not elanus.stop(folder)


@pytest.mark.parametrize("flags", [(), ("--no-wait",)])
def test_import_ends_flushed_and_indexed(folder: Path, tmp_path: Path, flags: tuple[str, ...]) -> None:
    table = tmp_path / "notes.jsonl"
    table.write_text("".join(json.dumps(row) + "\n" for row in rows(0, 1500)))
    client = elanus.connect(folder)
    main(["import", str(table), "--to", str(folder), "--yes", *flags])
    index = client.describe_index("notes", "vector")
    assert index["total_rows"] == 1500 and (flags or index["state"] == "Finished")
    client.close()


def test_a_fork_shares_its_files_and_survives_its_source(folder: Path) -> None:
    client = elanus.connect(folder)
    write_vectors(client, 2000)
    client.flush("rows2000")
    wait_until(lambda: client.describe_index("rows2000", "vector")["state"] == "Finished")
    client.delete("rows2000", ids=[0])
    main(["fork", "rows2000", "notes", "--from", str(folder)])
    files = [path for pattern in ("vector-*", "index-*") for path in find_files(folder, pattern)]
    assert len(files) == 4 and len({path.stat().st_ino for path in files}) == 2
    with pytest.raises(SystemExit):
        main(["fork", "rows2000", "notes", "--from", str(folder)])
    client.drop_collection("rows2000")
    wait_until(lambda: len(find_files(folder, "vector-*")) == 1, "the snapshot to be dropped")
    client.load_collection("notes")
    assert count(client) == 1999
    client.close()
    main(["check", str(folder)])


@pytest.mark.extended
@pytest.mark.soak
def test_a_fork_of_a_gigabyte_adds_under_a_twentieth_to_the_disk(folder: Path) -> None:
    def stored_bytes() -> int:
        return sum({(one := path.stat()).st_ino: one.st_size for path in find_files(folder / "objects")}.values())

    row_count, step, rng = 260_000, 10_000, np.random.default_rng(1)
    client = elanus.connect(folder)
    schema = client.create_schema().add_field("id", pymilvus.DataType.INT64, is_primary=True)
    schema.add_field("vector", pymilvus.DataType.FLOAT_VECTOR, dim=1024)
    index = client.prepare_index_params("vector", index_type="FLAT", metric_type="L2")
    no_merges = {"collection.autocompaction.enabled": "false"}  # They would change the disk meanwhile.
    client.create_collection("source", schema=schema, index_params=index, properties=no_merges)
    for first in range(0, row_count, step):
        vectors = rng.random((step, 1024), np.float32)
        elanus.write(client, "source", {"id": np.arange(first, first + step), "vector": vectors})
    client.flush("source")
    before, started_s = stored_bytes(), time.monotonic()
    main(["fork", "source", "notes", "--from", str(folder)])
    print(f"{time.monotonic() - started_s:.2f} s; {before:,} bytes, then {stored_bytes():,}")
    assert before > 10**9 and stored_bytes() < 1.05 * before
    client.drop_collection("source")
    wait_until(lambda: len({path.parents[3] for path in find_files(folder, "vector-*")}) == 1)
    client.load_collection("notes")
    assert count(client) == row_count
    assert client.search("notes", vectors[-1:], limit=1)[0].ids == [row_count - 1]
    client.close()


def test_garbage_collected_client_does_not_keep_server_alive(folder: Path) -> None:
    client = elanus.connect(folder)
    pid = helper_pid(folder)
    del client
    gc.collect()
    wait_until(lambda: is_gone(pid))


def test_killed_server_is_restarted_by_next_call(folder: Path) -> None:
    client = elanus.connect(folder)
    make_notes(client)
    for start in range(0, 50, 10):
        client.insert("notes", rows(start, 10))
        os.kill(helper_pid(folder), signal.SIGKILL)
        assert count(client) == start + 10
    client.close()


def test_no_acknowledged_row_is_lost_and_no_write_is_repeated(folder: Path) -> None:
    client = elanus.connect(folder)
    client.create_collection("notes", dimension=2, metric_type="L2", auto_id=True, consistency_level="Strong")
    stop = threading.Event()
    acknowledged = unknown = 0

    def kill_now_and_then() -> None:
        for _ in range(KILLS):
            done = acknowledged + CALLS_BETWEEN_KILLS
            while acknowledged < done and not stop.wait(0.01):
                pass
            with contextlib.suppress(OSError, ValueError):
                os.kill(helper_pid(folder), signal.SIGKILL)
        stop.set()

    killer = threading.Thread(target=kill_now_and_then)
    killer.start()
    try:
        while not stop.is_set():
            try:
                acknowledged += client.insert("notes", [{"vector": [1.0, 2.0]}])["insert_count"]
            except pymilvus.MilvusException as error:
                assert "unknown" in error.message, error
                unknown += 1
    finally:
        stop.set()
        killer.join()
    assert acknowledged <= count(client) <= acknowledged + unknown
    client.close()


def test_deleted_directory_becomes_a_new_store(folder: Path) -> None:
    """The old store's server may still be running."""
    client = elanus.connect(folder)
    make_notes(client)
    client.close()
    shutil.rmtree(folder)
    client = elanus.connect(folder)
    assert client.list_collections() == []
    make_notes(client)
    client.insert("notes", rows(0, 10))
    assert count(client) == 10
    client.close()


@pytest.mark.extended
def test_many_processes_share_one_embedded_server(folder: Path) -> None:
    subprocess.run([sys.executable, "-c", THREE_PROCESSES, str(folder)], check=True, timeout=60)
    client = elanus.connect(folder)
    assert count(client) == 300
    client.close()


def test_directory_of_running_server_is_rejected(folder: Path, serve: Callable[..., Any]) -> None:
    server = serve(directory=folder)
    with pytest.raises(InUseError, match=str(server.process.pid)):
        elanus.connect(folder)


def test_path_that_is_not_a_store_is_rejected(folder: Path) -> None:
    """`server/test_data_directory.py` covers the different kinds of path."""
    folder.write_text("a letter")
    for request in (elanus.connect, elanus.address):
        with pytest.raises(StorageError, match="is a file"):
            request(folder)


def test_address_works_with_any_client(folder: Path) -> None:
    """The address is the same for every spelling of the directory and in every process."""
    found = elanus.address(folder)
    assert found.startswith("unix:/")
    assert elanus.address(f"{folder.parent}/./{folder.name}") == found
    client = pymilvus.MilvusClient(uri=found)
    make_notes(client)
    client.insert("notes", rows(0, 10))
    joined = elanus.connect(folder)
    assert count(joined) == 10
    for one in (client, joined):
        one.close()


@pytest.mark.extended
def test_server_lives_as_long_as_process_that_requested_address(folder: Path) -> None:
    program = "import sys, elanus; print(elanus.address(sys.argv[1]), flush=True); sys.stdin.read()"
    caller = subprocess.Popen(
        [sys.executable, "-c", program, str(folder)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert caller.stdout is not None
    assert caller.stdout.readline().startswith("unix:/")
    pid = helper_pid(folder)
    threading.Event().wait(2 * IDLE_EXIT_S)
    assert not is_gone(pid)
    caller.communicate()
    wait_until(lambda: is_gone(pid))


def test_killed_server_restarts_at_same_address(folder: Path) -> None:
    client = pymilvus.MilvusClient(uri=elanus.address(folder))
    make_notes(client)
    client.insert("notes", rows(0, 10))

    def is_whole() -> bool:
        try:
            return count(client) == 10
        except pymilvus.MilvusException:
            return False  # pymilvus fails immediately while the server is down

    os.kill(helper_pid(folder), signal.SIGKILL)
    wait_until(is_whole)
    client.close()


def test_bulk_import_of_table_matches_plain_inserts(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Includes numbers that are integers, or missing, in only some batches of the file."""
    monkeypatch.setattr(file_readers, "_BATCH_ROWS", 3)
    table = tmp_path / "table.jsonl"
    values: list[Any] = [1, 2, 3, 4.5, None, 6, None, None, None, 10, (1 << 53) + 1, 12, 13.5]
    with table.open("w") as file:
        for number, value in enumerate(values):
            row = {"id": number, "value": value, "vector": [number, 0.5], "text": f"the text of {number}"}
            file.write(json.dumps(row) + "\n")
    files = folder / "objects" / bulk_import.DIRECTORY

    def take_in(name: str, handed_over_rows_min: int) -> str:
        monkeypatch.setattr(table_import, "BULK_IMPORT_ROWS_MIN", handed_over_rows_min)
        main(["import", str(table), "--to", str(folder), "--into", name, "--yes"])
        main(["export", name, str(tmp_path / f"{name}.jsonl"), "--from", str(folder)])
        return (tmp_path / f"{name}.jsonl").read_text()

    sent = take_in("sent", 1000)
    assert sent.count("\n") == len(values) and not files.exists()
    assert take_in("handed", 1) == sent
    assert os.listdir(files) == []

    client, message = elanus.connect(folder), "the table, among rows 0 to 0: .*1 rows before them are written"
    row = {"id": 100, "value": 0.5, "vector": [0.5, 1.5], "text": "x"}
    monkeypatch.setattr(bulk_import, "FILE_BYTES", 1)
    parts = [pa.RecordBatch.from_pylist([one]) for one in (row, {**row, "vector": [0.5]})]
    with pytest.raises(ElanusError, match=message):
        bulk_import.bulk_import_batches(client, str(folder / "objects"), "handed", parts, lambda count: None)
    client.drop_collection("handed")
    with pytest.raises(ElanusError, match="handed"):
        bulk_import.bulk_import_batches(client, str(folder / "objects"), "handed", parts, lambda count: None)
    client.close()


@pytest.mark.parametrize(
    "uri",
    ["http://localhost:19530", Path("https://host:443"), "unix:/run/s", "localhost:19530", "", "~nobody-here/x.db"],
)
def test_non_path_argument_creates_no_store(uri: str | Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    is_url = uri in ("http://localhost:19530", "unix:/run/s")
    for request in (elanus.address,) if is_url else (elanus.connect, elanus.address):
        with pytest.raises(StorageError):
            request(uri)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("address", ["localhost:8080", "10.0.0.1:19530", "milvus.example.org:19530"])
def test_an_address_without_a_scheme_is_corrected(address: str) -> None:
    with pytest.raises(StorageError, match=f"write http://{address}$"):
        embedded_link.store_directory(address)


def test_the_home_directory_and_file_urls_are_understood(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    expected = os.path.realpath(tmp_path / "my notes.db")
    assert embedded_link.store_directory("~/my notes.db") == expected
    assert embedded_link.store_directory((tmp_path / "my notes.db").as_uri()) == expected


def test_an_unusable_directory_is_not_reported_as_in_use(folder: Path) -> None:
    (folder / "LOCK").mkdir(parents=True)
    with pytest.raises(StorageError, match="cannot write"):
        elanus.connect(folder)


def test_connect_works_with_many_files_open(folder: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(1100):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        client = elanus.connect(folder)
        assert client.list_collections() == []
        client.close()


def replace_files(folder: Path, saved: Path) -> None:
    for path in list(folder.rglob("*")):
        if path.is_file():
            path.unlink()
    overwrite_files(folder, saved)


def overwrite_files(folder: Path, saved: Path) -> None:
    shutil.copytree(saved, folder, dirs_exist_ok=True)


def swap_directory(folder: Path, saved: Path) -> None:
    folder.rename(folder.with_name("old"))
    saved.rename(folder)


@pytest.mark.extended
@pytest.mark.parametrize("put_back", [replace_files, overwrite_files, swap_directory])
def test_replaced_store_loses_no_acknowledged_write(folder: Path, put_back: Callable[[Path, Path], None]) -> None:
    client = elanus.connect(folder)
    make_notes(client)
    client.insert("notes", rows(0, 3))
    saved = shutil.copytree(folder, folder.with_name("saved"))
    client.insert("notes", rows(3, 10))
    put_back(folder, saved)
    expected = 3
    with contextlib.suppress(pymilvus.MilvusException):  # It succeeds if a new helper receives it.
        expected += client.insert("notes", rows(20, 1))["insert_count"]
    assert count(elanus.connect(folder)) == expected
    elanus.stop(folder)
    assert count(client) == expected


@pytest.mark.extended
@pytest.mark.parametrize("put_back", [replace_files, overwrite_files, swap_directory])
def test_a_server_whose_store_is_replaced_acknowledges_no_write_and_ends(
    folder: Path, serve: Callable[..., LocalServer], put_back: Callable[[Path, Path], None]
) -> None:
    server = serve(directory=folder)
    with contextlib.closing(elanus.connect(server.uri)) as client:
        make_notes(client)
        saved = shutil.copytree(folder, folder.with_name("saved"))
        client.insert("notes", rows(0, 10))
        put_back(folder, saved)
        with pytest.raises(pymilvus.MilvusException):
            client.insert("notes", rows(20, 1), timeout=2)
    assert server.process.wait(WAIT_S_MAX) != 0 and "start again" in server.errors()


@pytest.mark.extended
def test_store_is_found_after_losing_its_sockets_or_its_name(folder: Path) -> None:
    building = folder.with_name("building")
    client = elanus.connect(building)
    make_notes(client)
    shutil.rmtree(os.environ["ELANUS_RUNTIME_DIR"])
    elanus.connect(building).insert("notes", rows(0, 3))
    assert count(client) == 3
    building.rename(folder)
    assert count(elanus.connect(folder)) == 3
    with pytest.raises(pymilvus.MilvusException, match="moved or removed"):
        client.list_collections()
    assert not building.exists()


@pytest.mark.extended
def test_helper_of_an_older_release_is_replaced_unless_used(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "60")
    notebook = elanus.connect(folder)
    pid = helper_pid(folder)
    Path(runtime_directory(os.path.realpath(folder)), "release").write_text(f"{pid} 0.1.9")
    with pytest.raises(InUseError, match=rf"{elanus.__version__}.*0\.1\.9.*process {pid}"):
        elanus.connect(folder)
    notebook.close()
    elanus.connect(folder).close()
    assert helper_pid(folder) != pid


@pytest.mark.parametrize("name", ["readonly", "readOnly", "READ_ONLY", "is_read_only", "read_onyl"])
def test_misspelt_read_only_is_rejected(folder: Path, name: str) -> None:
    with pytest.raises(TypeError, match="did you mean 'read_only'"):
        elanus.connect(folder, **{name: True})
    assert not folder.exists()
