"""On an emulated Arm CPU, and an x86 CPU without AVX, the kernels compile, pass their tests, and give our results."""

from __future__ import annotations

import os
import platform
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, Function, FunctionType, MilvusClient

from tests.portability.emulation import ARM, WITHOUT_AVX, Cpu, create_interpreter
from tests.support.kernels import compile_graph_kernels
from tests.support.programs import run_program
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.soak, pytest.mark.alone]

COMPILE = """
from elanus.base.jit import CompileListener
from elanus.base.native.targets import usable_targets
from tests.support.kernels import KERNEL, TEXT_KERNEL
CompileListener.fail = print
assert KERNEL.compile(usable_targets()) and TEXT_KERNEL.compile(usable_targets()[:1])
"""
DIGEST = """
from tests.index.native.test_targets import KERNEL, digest_of, load, usable_targets
for target in usable_targets():
    print(target.name, digest_of(load(KERNEL.compile([target]))))
"""
KERNEL_TESTS = {
    "native": [
        "tests/index/native/test_graph_kernel.py::test_graph_is_well_formed_and_faiss_can_walk_it",
        "tests/index/native/test_graph_kernel.py::test_scan_of_codes_is_exact",
        "tests/index/graphs/test_column_graph.py::test_the_stored_file_has_the_codes_that_the_kernel_expects",
        "tests/index/graphs/test_column_graph.py::test_a_search_from_disk_finds_the_nearest_of_many_near_copies[0]",
        "tests/index/graphs/test_diskann.py::test_every_node_can_be_reached[True]",
        "tests/text/test_text_kernel.py::test_kernel_and_numpy_give_the_same_tokens_counts_and_postings",
    ],
    "numba": [
        "tests/index/graphs/test_diskann.py::test_graph_search_matches_numpy_fallback",
        "tests/index/inverted_index/test_growing_postings.py::test_threads_search_beside_appends",
        "tests/index/inverted_index/test_text_postings.py::test_bm25_scores_and_statistics_are_those_of_a_scan[300-True]",
    ],
}
DENSE_INDEXES = {"HNSW": "COSINE", "DISKANN": "L2", "IVF_SQ8": "IP"}
"""Each is on a field of its name."""
FLUSHED, ROWS, QUERIES, DIMENSION = 6000, 6100, 10, 64


@pytest.fixture(scope="module", params=[ARM, WITHOUT_AVX], ids=lambda cpu: cpu.machine)
def cpu(request: pytest.FixtureRequest) -> Cpu:
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        pytest.skip("needs Linux on x86-64")
    if request.param is WITHOUT_AVX and (core_type := os.environ.get("OPENBLAS_CORETYPE")) not in (None, "Nehalem"):
        pytest.skip(f"OPENBLAS_CORETYPE={core_type} gives NumPy instructions that the emulated CPU may lack")
    return request.param


@pytest.fixture(scope="module")
def python(cpu: Cpu) -> Path:
    """Return the CPU's interpreter, once it has compiled the graph and text kernels."""
    interpreter = create_interpreter(cpu)
    run_program(interpreter, "-c", COMPILE)
    return interpreter


def test_graph_kernel_gives_the_same_bits_on_each_target(cpu: Cpu, python: Path) -> None:
    digests = dict(map(str.split, run_program(python, "-c", DIGEST).splitlines()))
    print(digests)
    assert tuple(digests) == cpu.targets
    assert len(set(digests.values())) == 1


def draw_row(key: int) -> dict[str, Any]:
    rng = np.random.default_rng(key)
    vector = np.random.default_rng(key % 50).normal(size=DIMENSION) + rng.normal(size=DIMENSION) / 2
    text = " ".join(f"Größe{word}" for word in rng.zipf(1.3, 12))
    return {"id": key, "text": text, **dict.fromkeys(DENSE_INDEXES, vector.tolist())}


@contextmanager
def open_store(directory: Path, python: Path | None = None) -> Iterator[MilvusClient]:
    """Serve a store, optionally with another interpreter, and kill the server afterwards."""
    server = LocalServer(directory, prefix=("sh", "-c", 'shift; exec "$0" "$@"', str(python)) if python else ())
    try:
        with closing(MilvusClient(server.wait_ready().uri)) as client:
            yield client
        assert "kernel.unavailable" not in server.errors()
    finally:
        server.kill()


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a store with indexed rows, and with rows and deletes that are only in the WAL."""
    compile_graph_kernels()
    directory = tmp_path_factory.mktemp("native") / "store"
    with open_store(directory) as client:
        schema, indexes = client.create_schema(), client.prepare_index_params()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("text", DataType.VARCHAR, max_length=999, enable_analyzer=True)
        schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
        schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
        indexes.add_index("words", "AUTOINDEX", metric_type="BM25")
        for name, metric in DENSE_INDEXES.items():
            schema.add_field(name, DataType.FLOAT_VECTOR, dim=DIMENSION)
            indexes.add_index(name, name, metric_type=metric)
        client.create_collection("rows", schema=schema, index_params=indexes, consistency_level="Strong")
        client.insert("rows", list(map(draw_row, range(FLUSHED))))
        client.flush("rows")
        names = client.list_indexes("rows")
        wait_until(lambda: not any(client.describe_index("rows", name)["pending_index_rows"] for name in names))
        client.insert("rows", list(map(draw_row, range(FLUSHED, ROWS))))
        client.delete("rows", filter="id % 100 == 7")
    return directory


def search_all_fields(client: MilvusClient) -> list[Any]:
    client.load_collection("rows")
    return [
        client.search("rows", [query["text" if name == "words" else name]], condition, anns_field=name)[0]
        for query in map(draw_row, range(ROWS, ROWS + QUERIES))
        for name in (*DENSE_INDEXES, "words")
        for condition in ("", "id % 3 == 0")
    ]


def test_recovered_store_gives_the_same_hits(python: Path, store: Path, tmp_path: Path) -> None:
    with open_store(shutil.copytree(store, tmp_path / "native")) as client:
        native = search_all_fields(client)
    with open_store(shutil.copytree(store, tmp_path / "emulated"), python) as client:
        emulated = search_all_fields(client)
    for hits, expected in zip(emulated, native, strict=True):
        assert len(hits) == 10
        assert hits.ids == expected.ids
        np.testing.assert_allclose(hits.distances, expected.distances, rtol=1e-5)


@pytest.mark.parametrize("kind", KERNEL_TESTS)
def test_kernels_pass_their_tests(python: Path, kind: str, tmp_path: Path) -> None:
    options = "--basetemp", tmp_path, "-o", "faulthandler_timeout=0"  # This run has the timeout.
    output = run_program(python, "-m", "pytest", *options, *KERNEL_TESTS[kind])
    assert "skipped" not in output, output
