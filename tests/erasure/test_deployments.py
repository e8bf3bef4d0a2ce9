"""A marked row with each kind of index on it leaves every file of a real embedded store, server and cluster."""

import io
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path
from typing import Any

import numpy as np
import obstore
import psutil
import pytest
from obstore.store import S3Store
from pymilvus import DataType, Function, FunctionType, MilvusClient

import elanus
from elanus.app.cli import main
from elanus.app.embedded_endpoint import runtime_directory
from elanus.base.native.targets import usable_targets
from elanus.index.file import MAGIC, read_trailer
from elanus.index.native.graph import KERNEL
from elanus.index.registry import INDEX_TYPES
from elanus.index.scalars.text_index import WORDS
from elanus.nodes.coordinator.jobs.compaction.policy import INDEX_ROWS_MIN
from tests.access.served import ADA, call, post, serve_books
from tests.app import test_stored
from tests.erasure.markers import MARKED_NUMBERS, MARKER, decode_file, holds_marker
from tests.support import servers, services
from tests.support.waiting import wait_until

DEADLINE_S = 4
SHORT = ("--set", "compaction.retention_ms=0", "--set", f"erasure.deadline_s={DEADLINE_S}")
DENSE = (
    ("AUTOINDEX", "IVF_FLAT"),
    ("HNSW", "IVF_SQ8"),
    ("HNSW_SQ", "IVF_PQ"),
    ("HNSW_PQ", "IVF_RABITQ"),
    ("HNSW_PRQ", "SCANN"),
    ("DISKANN", "FLAT", "FAISS"),
)
SCALAR = ("INVERTED", "BITMAP", "STL_SORT", "Trie", "NGRAM", "FMINDEX")
OTHER = ("SPARSE_INVERTED_INDEX", "SPARSE_WAND", "BIN_IVF_FLAT", "BIN_FLAT", "MINHASH_LSH", "RTREE")
DENSE_PARAMS = {"HNSW_PQ": {"m": 2}, "HNSW_PRQ": {"m": 2}, "IVF_PQ": {"m": 2}, "FAISS": {"faiss_index_name": "HNSW16"}}
Files = Callable[[], Iterator[tuple[str, bytes]]]


def files_in(directory: Path) -> Iterator[tuple[str, bytes]]:
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, name) for name in names):
            with suppress(FileNotFoundError):
                if path.is_file() and path.suffix != ".part":
                    yield str(path), path.read_bytes()


def wait_until_empty(poll: Callable[[], object]) -> None:
    wait_until(lambda: not poll(), poll, pause_s=0.5)


def plant(client: Any, dense: tuple[str, ...]) -> None:
    """Create a collection of one indexed segment, whose last row is marked."""
    assert KERNEL.wait()  # The server finds it in the cache, and so can start a rewrite from the old graph.
    schema, indexes = client.create_schema(), client.prepare_index_params()
    schema.add_field("id", DataType.VARCHAR, is_primary=True, max_length=32)
    schema.add_field("text", DataType.VARCHAR, max_length=32, enable_analyzer=True, enable_match=True)
    schema.add_field("meta", DataType.JSON)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("bits", DataType.BINARY_VECTOR, dim=128)
    schema.add_function(Function("bm25", FunctionType.BM25, "text", "terms"))
    indexes.add_index("id", "INVERTED")
    indexes.add_index("meta", "INVERTED", params={"json_path": "meta", "json_cast_type": "JSON"})
    indexes.add_index("terms", "SPARSE_INVERTED_INDEX", metric_type="BM25")
    indexes.add_index("bits", "BIN_IVF_FLAT", metric_type="HAMMING")
    schema.add_field("weights", DataType.SPARSE_FLOAT_VECTOR)
    indexes.add_index("weights", "SPARSE_WAND", metric_type="IP")
    schema.add_field("scanned_bits", DataType.BINARY_VECTOR, dim=128)
    indexes.add_index("scanned_bits", "BIN_FLAT", metric_type="HAMMING")
    schema.add_field("signature", DataType.BINARY_VECTOR, dim=128)
    indexes.add_index("signature", "MINHASH_LSH", metric_type="MHJACCARD", params={"mh_lsh_band": 2})
    schema.add_field("place", DataType.GEOMETRY)
    indexes.add_index("place", "RTREE")
    for kind in SCALAR:
        schema.add_field(kind, DataType.VARCHAR, max_length=32)
        indexes.add_index(kind, kind, params={"min_gram": 2, "max_gram": 3} if kind == "NGRAM" else {})
    for kind in dense:
        schema.add_field(kind, DataType.FLOAT_VECTOR, dim=8)
        indexes.add_index(kind, kind, metric_type="L2", params=DENSE_PARAMS.get(kind, {}))
    client.create_collection("people", schema=schema, index_params=indexes, consistency_level="Strong")
    words = [*(f"w{number}" for number in range(INDEX_ROWS_MIN)), MARKER]
    vectors = [*np.random.default_rng(0).random((INDEX_ROWS_MIN, 8)).tolist(), 4 * MARKED_NUMBERS]
    rows = [
        dict.fromkeys(("id", "text", *SCALAR), word)
        | dict.fromkeys(dense, vector)
        | dict.fromkeys(("bits", "scanned_bits", "signature"), word.encode().ljust(16))
        | {"meta": {word: word}, "weights": {1: abs(vector[0]), 2: abs(vector[1])}}
        | {"place": f"POINT ({vector[0]} {vector[1]})"}
        for word, vector in zip(words, vectors, strict=True)
    ]
    client.insert("people", rows)
    client.flush("people")
    names = client.list_indexes("people")
    wait_until_empty(lambda: [name for name in names if client.describe_index("people", name)["pending_index_rows"]])
    assert client.search("people", [MARKER], anns_field="terms", output_fields=["*"])[0][0]["id"] == MARKER


class Remains:
    """Finds the marker, and copies of the marked segment's files, in which it may be quantized or hashed."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._contents = {content for path, content in files() if "segments" in Path(path).parts}
        assert sum(map(holds_marker, self._contents)) >= len(SCALAR) + 3

    def __call__(self) -> list[str]:
        return [path for path, content in self._files() if content in self._contents or holds_marker(content)]


def erase(store: str) -> None:
    command = servers.elanus("erase", "people", "--from", store, "--yes", "--json")
    assert command.returncode == 0, command.stderr
    assert json.loads(command.stdout)["orphanedFiles"] == []


def check_live_rows(client: Any) -> None:
    assert client.query("people", output_fields=["count(*)"])[0]["count(*)"] == INDEX_ROWS_MIN
    assert client.search("people", ["w7"], anns_field="terms")[0][0]["id"] == "w7"


def check_server(uri: str, files: Files, on_request: bool, dense: tuple[str, ...] = DENSE[0]) -> None:
    with closing(MilvusClient(uri)) as client:
        plant(client, dense)
        remains = Remains(files)
        client.delete("people", ids=[MARKER])
        if on_request:
            erase(uri)
            assert remains() == []
        wait_until_empty(remains)
        check_live_rows(client)
    # A bucket's cache may hold only a part of a file.
    graphs = [content for path, content in files() if ".hnsw" in Path(path).name and content.endswith(MAGIC)]
    assert graphs and all(read_trailer(memoryview(content)).removed_share for content in graphs), "no graph was kept"


def test_every_index_type_is_planted() -> None:
    planted = {kind.upper() for kinds in (*DENSE, SCALAR, OTHER, (WORDS,)) for kind in kinds}
    assert planted == INDEX_TYPES.keys() - {"GPU_CAGRA"}  # It needs a GPU, and its files are those of HNSW.


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("dense", DENSE, ids="-".join)
@pytest.mark.parametrize("on_request", [False, True])
def test_standalone_with_a_read_worker(tmp_path: Path, dense: tuple[str, ...], on_request: bool) -> None:
    server = servers.LocalServer(tmp_path, "--processes", "2", *(() if on_request else SHORT), spawn=True)
    try:
        check_server(server.wait_ready().uri, lambda: files_in(tmp_path), on_request, dense)
    finally:
        server.stop()


def share_kernel(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the graph kernel to servers with a cache of their own, whose small builds would not wait for it."""
    assert KERNEL.wait()
    target = usable_targets()[0]
    compiled = KERNEL.path(target)
    directory.mkdir()
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(directory))
    shared = KERNEL.path(target)
    assert compiled is not None and shared is not None
    shutil.copytree(compiled.parent, shared.parent)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("on_request", [True, False])
@pytest.mark.parametrize("is_cluster", [True, False])
def test_on_a_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cluster: bool, on_request: bool) -> None:
    def files() -> Iterator[tuple[str, bytes]]:
        yield from files_in(tmp_path / "local")
        for entry in obstore.list(bucket).collect():
            with suppress(FileNotFoundError):
                yield entry["path"], bytes(obstore.get(bucket, entry["path"]).bytes())

    services.find_etcd()
    share_kernel(tmp_path / "kernels", monkeypatch)
    minio = services.start_minio(tmp_path)
    try:
        for name, value in services.s3_environment(minio.port).items():
            monkeypatch.setenv(name, value)
        bucket = S3Store(services.BUCKET, client_options={"allow_http": True})
        url, flags = f"s3://{services.BUCKET}/store", ("--processes", "1", *(() if on_request else SHORT))
        with ExitStack() as stack:
            if is_cluster:
                address = stack.enter_context(servers.cluster(tmp_path / "local", "--store", url, *flags))
            else:
                server = servers.LocalServer(tmp_path, "--data", url, "--cache", str(tmp_path / "local"), *flags)
                stack.callback(server.kill)
                address = server.wait_ready().address
            check_server(f"http://{address}", files, on_request)
    finally:
        minio.kill()


def run_script(directory: Path, script: Callable[[Any], object]) -> None:
    """Use an embedded store, and wait for its helper to exit."""
    with closing(elanus.connect(directory)) as client:
        script(client)
        helper = psutil.Process(int(Path(runtime_directory(os.path.realpath(directory)), "LOCK").read_text()))
    with suppress(psutil.NoSuchProcess):
        wait_until_empty(lambda: helper.status() != psutil.STATUS_ZOMBIE)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("on_request", [False, True])
def test_embedded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_request: bool) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "0.2")
    monkeypatch.setenv("ELANUS_EMBEDDED_FINISH_JOBS", "true")
    run_script(tmp_path, lambda client: plant(client, DENSE[0]))
    remains = Remains(lambda: files_in(tmp_path))
    run_script(tmp_path, lambda client: client.delete("people", ids=[MARKER]))
    assert remains()
    if on_request:
        erase(str(tmp_path))
    else:
        monkeypatch.setenv("ELANUS_COMPACTION_RETENTION_MS", "0")
        monkeypatch.setenv("ELANUS_ERASURE_DEADLINE_S", str(DEADLINE_S))
        time.sleep(DEADLINE_S + 3)  # After a quick restart, timestamps are up to 3 s ahead.
        run_script(tmp_path, lambda client: None)
    assert remains() == []
    run_script(tmp_path, check_live_rows)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.slow
def test_the_command_erases_only_after_a_confirmation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = servers.LocalServer(tmp_path)
    try:
        with closing(MilvusClient(server.wait_ready().uri)) as client:
            client.create_collection("people", dimension=2)
            client.insert("people", [{"id": 1, "vector": MARKED_NUMBERS}])
            client.delete("people", ids=[1])
        for stdin, erases in ((io.StringIO("y\n"), False), (Terminal("\n"), False), (Terminal("y\n"), True)):
            monkeypatch.setattr("sys.stdin", stdin)
            with nullcontext() if erases else pytest.raises(SystemExit, match="2"):
                main(["erase", "people", "--from", server.uri])
            assert any(holds_marker(content) for _, content in files_in(tmp_path)) != erases
    finally:
        server.kill()


@pytest.mark.extended
def test_a_reader_cannot_erase(tmp_path: Path) -> None:
    with serve_books(tmp_path) as server:
        for _ in ("existing", "dropped"):
            for route in ("/elanus/erase", "/elanus/erase/describe"):
                assert "permission deny" in post(server, route, ADA, collectionName="books")["message"]
                assert call(server, route, collectionName="books")["stage"]
            call(server, "collections/drop", collectionName="books")


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("example", ["1", "2", "3", "backup-3"])
def test_rows_that_an_earlier_release_deleted_are_erased(tmp_path: Path, example: str) -> None:
    def stored_keys() -> set[int]:
        parts = (part for _, content in files_in(tmp_path / "store") for part in decode_file(content))
        return {int(key) for part in parts for key in re.findall(rb'"free (\d+)"', part)}

    server = test_stored.start_on_a_directory(tmp_path, example)
    try:
        assert servers.elanus("erase", "all", "--from", server.uri, "--yes").returncode == 0
        assert stored_keys() == set(range(90)) - test_stored.DELETED
    finally:
        server.kill()


@pytest.mark.extended
@pytest.mark.parametrize("position", [-1, 15_000, 0])
@pytest.mark.sampled(1)
def test_a_segment_of_many_blocks_with_wide_values(tmp_path: Path, position: int) -> None:
    rng = np.random.default_rng(0)
    rows = [{"id": key, "vector": [key, 1], "body": rng.bytes(400).hex()} for key in range(30_000)]
    rows[position] |= {"vector": MARKED_NUMBERS, "body": 80 * MARKER}
    server = servers.LocalServer(tmp_path)
    try:
        with closing(MilvusClient(server.wait_ready().uri)) as client:
            client.create_collection("people", dimension=2, metric_type="L2", consistency_level="Strong")
            client.insert("people", rows)
            client.flush("people")
            client.delete("people", ids=[rows.pop(position)["id"]])
            assert sum(holds_marker(content) for _, content in files_in(tmp_path / "objects")) >= 2
            erase(server.uri)
            assert [path for path, content in files_in(tmp_path) if holds_marker(content)] == []
            assert list(client.get("people", [rows[position]["id"]])) == [rows[position]]
    finally:
        server.kill()
