"""A cluster of real processes is rolled from one release to the next under load, as Kubernetes does it.

Each role's new process starts before its old one gets SIGTERM. No call fails and no row is lost.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from pymilvus import DataType, Function, FunctionType, MilvusClient

import elanus
from elanus.app.server.serve import EXIT_WRONG_SETTINGS
from elanus.index.scalars.default_indexes import FIRST_ID, INTEGER_ROWS_MIN
from elanus.nodes.cluster.protocol_version import NEWEST_VERSION
from tests.cluster.balancers import TcpBalancer
from tests.cluster.clusters import FAULT_MARKS, RoleProcess, wait_serving
from tests.cluster.strict_load import DIMENSION, StrictLoad, rows
from tests.support import pages
from tests.support.releases import PACKAGE, next_release, previous_release
from tests.support.services import start_etcd
from tests.support.waiting import WAIT_S_MAX, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.alone]

CALLERS_FIRST = ("proxy", "coordinator", "streaming", "query", "data")
CALLEES_FIRST = CALLERS_FIRST[::-1]
TEXT_ROWS = 1100
"""Enough for index files."""
TEXT_DIMENSION = 64
"""Enough for a quantized graph."""
FLAGS = (
    *("--port=0", "--processes=1", "--metrics-port=-1", "--log-level=info", "--lease=60"),
    *("--set=log.pchannel_count=2", "--set=server.stop_grace_s=25", "--set=segment.flush_idle_s=1"),
    *("--set=compute.serving_threads=1", "--set=index.build_threads=1"),
)


def create_texts(client: MilvusClient) -> None:
    """Create a collection with more kinds of files than the workload's: string keys, BM25, JSON and a graph."""
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.VARCHAR, max_length=20, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=50, enable_analyzer=True, enable_match=True)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=TEXT_DIMENSION)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    indexes = client.prepare_index_params("terms", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    indexes.add_index("vector", index_type="HNSW", metric_type="L2")
    client.create_collection("texts", schema=schema, index_params=indexes, consistency_level="Strong")
    extend_texts(client)


def draw_vectors(step: int) -> np.ndarray:
    return np.random.default_rng(step).standard_normal((TEXT_ROWS, TEXT_DIMENSION), np.float32)


def extend_texts(client: MilvusClient) -> None:
    """Add a field and an indexed segment, and read what every earlier mix of releases has written."""
    step = sum(field["name"].startswith("added") for field in client.describe_collection("texts")["fields"])
    client.add_collection_field("texts", f"added{step}", DataType.INT64, nullable=True)
    fields = {"text": f"some word{step}", f"added{step}": step, "dynamic": step}
    vectors = enumerate(draw_vectors(step))
    client.upsert("texts", [{"id": f"{step} {number}", "vector": vector, **fields} for number, vector in vectors])
    client.delete("texts", [f"{step} 0"])
    client.flush("texts")
    describe = partial(client.describe_index, "texts", "vector")
    wait_until(lambda: not describe()["pending_index_rows"], describe)
    search = partial(client.search, "texts", limit=1)
    for earlier in range(step + 1):
        condition = f"added{earlier} == {earlier} and dynamic == {earlier} and text_match(text, 'word{earlier}')"
        assert client.query("texts", condition, ["count(*)"])[0]["count(*)"] == TEXT_ROWS - 1
        assert search([f"word{earlier}"], anns_field="terms")[0][0]["id"].startswith(f"{earlier} ")
        assert search([draw_vectors(earlier)[1]], anns_field="vector")[0][0]["id"] == f"{earlier} 1"
    typed = {"data": ["wordle"], "anns_field": "terms", "search_params": {"params": {"correct_typos": True}}}
    client.upsert("texts", [{"id": "typo", "vector": np.full(TEXT_DIMENSION, 99, "f4"), "text": "worlde"}])
    assert len(search(**typed, filter="id == 'typo'")[0]) == 1
    assert not search(**typed, filter="id != 'typo'")[0]


def create_numbers(client: MilvusClient) -> None:
    """Create a collection with a segment that is large enough for the default index of an integer field."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("number", DataType.INT32)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    index = client.prepare_index_params("vector", index_type="FLAT", metric_type="L2")
    client.create_collection("numbers", schema=schema, index_params=index, consistency_level="Strong")
    keys = np.arange(INTEGER_ROWS_MIN)
    elanus.write(client, "numbers", {"id": keys, "number": keys % 100_000, "vector": np.zeros((len(keys), 2), "f4")})
    client.flush("numbers")


def check_default_indexes(client: MilvusClient) -> None:
    """Read the fields whose default indexes differ between the releases, also in a segment of this mix of them."""
    assert [row["id"] for row in client.query("numbers", "number == 7", ["id"])] == [7, 100_007, 200_007]
    pages.check_reads(client)
    pages.write(client)
    describe = partial(client.describe_index, pages.COLLECTION, pages.FIELD)
    wait_until(lambda: not describe()["pending_index_rows"], describe)
    pages.check_reads(client)


class RollingCluster:
    """One process per role, with the proxy behind a TCP load balancer."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        etcd = start_etcd(directory, "--unsafe-no-fsync")
        stack.callback(etcd.kill)
        self.balancer = TcpBalancer([])
        stack.callback(self.balancer.close)
        self.current: dict[str, RoleProcess] = {}
        self.started: list[RoleProcess] = []
        self._directory = directory
        self._stack = stack
        self._stores = (f"--meta=etcd://127.0.0.1:{etcd.port}/rolling", f"--store=file://{directory}/objects")

    def start(self, role: str, package: Path, *flags: str) -> RoleProcess:
        """Start a process of the release in `package`, without waiting for it."""
        name = f"{role}-{len(self.started)}"
        command = [sys.executable, "-m", "elanus", "run", role, *self._stores, *FLAGS, *flags]
        environment = {"PYTHONPATH": str(package.parent), "PYTHONDONTWRITEBYTECODE": ""}
        process = RoleProcess(
            name, [*command, f"--cache={self._directory}/{name}"], environment, self._directory / f"{name}.log"
        )
        self._stack.callback(process.kill)
        self.started.append(process)
        process.start()
        return process

    def _adopt(self, process: RoleProcess) -> None:
        process.wait_ready()
        self.current[process.role] = process
        if process.role == "proxy":
            self.balancer.ports = [int(process.address.rpartition(":")[2])]

    def begin(self, package: Path) -> StrictLoad:
        """Start every role, and return a workload whose collection exists."""
        self._adopt(self.start("coordinator", package))  # alone, so that only one process compiles the modules
        for process in [self.start(role, package) for role in CALLERS_FIRST if role != "coordinator"]:
            self._adopt(process)
        uri = f"http://127.0.0.1:{self.balancer.port}"
        wait_serving(uri)
        load = StrictLoad(uri)
        self._stack.callback(load.client.close)
        load.create()
        create_texts(load.client)
        create_numbers(load.client)
        pages.create(load.client)
        return load

    def roll(self, load: StrictLoad, roles: Sequence[str], package: Path, *flags: str) -> None:
        """Replace each role's process. The workload, an open iterator, an import and DDL run on every mix."""
        with load.iterating() as read_page:
            for role in roles:
                old = self.current[role]
                self._adopt(self.start(role, package, *flags))
                load.wait_turns()
                read_page()
                with self._importing(load):
                    assert old.stop() == 0, old.said()[-2000:]
                assert "node.drain_cut" not in old.said(), "it handed over all its work"
                read_page()
                load.wait_turns(4)
                load.client.create_collection(role, DIMENSION)
                load.client.insert(role, rows(range(3)))
                assert len(load.client.get(role, [0, 1, 2], consistency_level="Strong")) == 3
                load.client.drop_collection(role)
                extend_texts(load.client)
                check_default_indexes(load.client)

    @contextmanager
    def _importing(self, load: StrictLoad) -> Iterator[None]:
        """Start an import job before the block, and require all of its rows after it."""
        name = f"imported_{len(self.started)}"
        (self._directory / "objects" / f"{name}.json").write_text(json.dumps(rows(range(TEXT_ROWS))))
        load.client.create_collection(name, DIMENSION, num_shards=2, consistency_level="Strong")
        job_id = load.post("jobs/import/create", collectionName=name, files=[[f"{name}.json"]])["jobId"]
        yield
        describe = partial(load.post, "jobs/import/describe", jobId=job_id)
        wait_until(lambda: describe()["state"] == "Completed", describe)
        assert load.client.query(name, "", ["count(*)"])[0]["count(*)"] == TEXT_ROWS
        load.client.drop_collection(name)

    def has_default_index(self, client: MilvusClient, collection: str, field: str) -> bool:
        """Return whether the object store has a file of this field's default index."""
        description = client.describe_collection(collection)
        (field_id,) = (one["field_id"] for one in description["fields"] if one["name"] == field)
        directory = self._directory / "objects" / "collection" / str(description["collection_id"])
        return any(directory.rglob(f"index-{FIRST_ID + field_id}-*"))

    def faults(self) -> list[str]:
        """Return the unexpected failures that any process has logged."""
        lines = [f"{one.name}: {line}" for one in self.started for line in one.said().splitlines()]
        return [line for line in lines if any(mark in line for mark in FAULT_MARKS)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RollingCluster]:
    with ExitStack() as stack:
        yield RollingCluster(tmp_path, stack)


@pytest.mark.parametrize(
    "order",
    [pytest.param(CALLERS_FIRST, id="callers"), pytest.param(CALLEES_FIRST, id="callees", marks=pytest.mark.soak)],
)
def test_roll_from_the_previous_release(cluster: RollingCluster, order: Sequence[str], tmp_path: Path) -> None:
    load = cluster.begin(previous_release(tmp_path / "previous"))
    with load.running():
        cluster.roll(load, order, PACKAGE)
        wait_until(lambda: cluster.has_default_index(load.client, "numbers", "number"))
        wait_until(lambda: cluster.has_default_index(load.client, pages.COLLECTION, "place"))
        check_default_indexes(load.client)
    elanus.import_table(load.client, "goods", [{"id": 1, "text": "kettle", "Product Name": "steel"}])
    (function,) = load.client.describe_collection("goods")["functions"]
    assert "$meta" in str(function["params"])
    assert all(f"protocol.behind active={NEWEST_VERSION - 1}" in one.said() for one in cluster.current.values())
    assert not cluster.faults()


@pytest.mark.soak
def test_roll_back_to_the_previous_release(cluster: RollingCluster, tmp_path: Path) -> None:
    previous = previous_release(tmp_path / "previous")
    load = cluster.begin(previous)
    with load.running():
        cluster.roll(load, CALLEES_FIRST, PACKAGE)
        cluster.roll(load, CALLEES_FIRST, previous)
    assert not cluster.faults()


@pytest.mark.soak
def test_roll_to_the_next_release_then_refuse_this_one(cluster: RollingCluster, tmp_path: Path) -> None:
    package, raised = next_release(tmp_path / "next"), f"protocol.raised active={NEWEST_VERSION + 1}"
    flags = ("--set=cluster.rollback_window_s=0", "--lease=20")
    load = cluster.begin(PACKAGE)
    with load.running():
        cluster.roll(load, CALLEES_FIRST[:-1], package, *flags)
        assert not any(raised in one.said() for one in cluster.started)
        cluster.roll(load, CALLEES_FIRST[-1:], package, *flags)
    wait_until(lambda: any(raised in process.said() for process in cluster.current.values()), raised)
    late = cluster.start("data", PACKAGE)
    assert late.process is not None and late.process.wait(WAIT_S_MAX) == EXIT_WRONG_SETTINGS
    assert f"the cluster has moved to protocol version {NEWEST_VERSION + 1}" in late.said()
    assert not cluster.faults()
