"""Which builds a data node gives to its GPU, and that no failure of the device costs more than time."""

from __future__ import annotations

import select
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import numpy as np
import psutil
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

from elanus.base.limits import GIB
from elanus.base.process.memory_budget import BACKGROUND_SHARE, MemoryBudget
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET
from elanus.index import registry
from elanus.index.gpu.job import TORCH_CPU, Describe, Request
from elanus.index.native.graph import KERNEL
from elanus.index.progress import BuildProgress
from elanus.model.segment import IndexFile
from elanus.nodes.data import device as devices
from elanus.nodes.data.device import BuildDevice
from elanus.nodes.protocols.contracts import BuildTask
from elanus.testing.fakes.virtual_time import run
from tests.monitoring.support import post
from tests.nodes.test_large_builds import draw, prepare
from tests.support.devices import provide_torch
from tests.support.platforms import needs_linux
from tests.support.servers import LocalServer, StartRefusedError, elanus
from tests.support.waiting import wait_until

pytestmark = needs_linux("shares memory by a memfd")

START_S = 5.0


@dataclass
class FakeProcess:
    """The subprocess of a device like an H200."""

    is_running: bool = False
    start_count: int = 0

    def start(self) -> None:
        self.start_count += not self.is_running
        self.is_running = True

    def stop(self) -> None:
        self.is_running = False

    def call(self, message: bytes) -> bytes:
        self.start()
        return b"a GPU" if isinstance(msgspec.msgpack.decode(message, type=Request), Describe) else b"3.5e14"

    def measure_memory(self) -> int:
        return GIB * self.is_running


@dataclass
class Rig:
    """A started device beside 16 cores, with a fake subprocess."""

    runtime: Runtime
    device: BuildDevice
    process: FakeProcess
    task: BuildTask

    @classmethod
    async def start(cls, runtime: Runtime, limit_bytes: int = 100 * GIB) -> Rig:
        _, task = await prepare(runtime, "/store", draw(4, 768))
        runtime = replace(runtime, memory=MemoryBudget(limit_bytes, runtime.clock))
        device, process = BuildDevice(runtime, QUIET, "cuda", 16), FakeProcess()
        device._process = process
        await device.start()
        device._start_s = START_S
        return cls(runtime, device, process, task)

    def takes(self, row_count: int, *, reused_count: int = 0, degree: int = 18, failure: str = "") -> bool:
        """Return whether the device takes a build, which then ends with this `failure`."""
        change, task = msgspec.structs.replace, self.task
        file = change(task.entry.vectors[101], size_bytes=row_count * 768 * 4)
        old = change(task.entry, row_count=reused_count, indexes=(IndexFile(1, 101, "HNSW", "L2", file),))
        task = change(task, entry=change(task.entry, row_count=row_count, vectors={101: file}), inputs=(old,))
        vectors = task.schema.field_by_id(101)
        resolved = registry.resolve({**task.definition.params, "M": str(degree), "efConstruction": "240"}, vectors)
        with self.device.lease(task, vectors, change(resolved, may_copy_vectors=False), BuildProgress()) as lease:
            if lease is not None:
                lease.failure, lease.linked_on = failure, "" if failure else "cuda"
        return lease is not None

    def list_warnings(self) -> list[str]:
        return [warning.message for warning in self.device.list_warnings()]


def test_the_device_takes_the_builds_that_it_is_faster_at() -> None:
    async def scenario(runtime: Runtime) -> None:
        rig = await Rig.start(runtime)
        assert rig.takes(50_000) and rig.takes(1_000_000) and rig.takes(1_000_000, reused_count=250_000)
        assert not rig.takes(2000)
        assert not rig.takes(1_000_000, reused_count=950_000)
        assert not rig.takes(30_000_000)
        assert rig.takes(100_000, degree=64) and not rig.takes(100_000, degree=65)
        assert rig.list_warnings() == []

    run(scenario)


def test_an_idle_subprocess_exits_and_only_enough_work_starts_it_again() -> None:
    async def scenario(runtime: Runtime) -> None:
        rig = await Rig.start(runtime)
        await runtime.clock.sleep(devices.IDLE_S_MAX - 2)
        assert rig.process.is_running
        await runtime.clock.sleep(4)
        assert not rig.process.is_running and not rig.runtime.memory.used_bytes()
        for _ in range(5):
            assert not rig.takes(200_000)
            await runtime.clock.sleep(devices.IDLE_S_MAX + 1)
        assert [rig.takes(200_000) for _ in range(4)] == [False, False, True, True]

    run(scenario)


def test_a_failing_subprocess_is_started_ever_less_often() -> None:
    async def scenario(runtime: Runtime) -> None:
        rig, attempts = await Rig.start(runtime), 0
        for _ in range(360):
            attempts += rig.takes(1_000_000, failure="out of memory")
            await runtime.clock.sleep(10)
        assert attempts == 6
        assert rig.list_warnings() == ["graphs are linked on the CPU instead of cuda: out of memory"]
        await runtime.clock.sleep(devices.PAUSE_S_MAX)
        assert rig.takes(1_000_000)
        assert rig.list_warnings() == []

    run(scenario)


def test_the_subprocess_yields_its_memory_and_never_waits_for_any() -> None:
    async def scenario(runtime: Runtime) -> None:
        rig = await Rig.start(runtime, 2 * GIB)
        budget = rig.runtime.memory
        assert budget.used_bytes() == GIB
        assert budget.free_space(GIB, BACKGROUND_SHARE)
        assert not rig.process.is_running
        with budget.charge(devices.Consumer.BUILDS, GIB):
            assert not rig.takes(1_000_000)
        assert "needs 1024 MiB of the memory budget" in rig.list_warnings()[0]
        assert rig.takes(1_000_000)

    run(scenario)


@pytest.mark.parametrize(("degree", "links"), [(None, 32), ("33", 17), ("1", 2)])
def test_gpu_cagra_resolves_to_hnsw(degree: str | None, links: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        vectors = (await prepare(runtime, "/store", draw(4, 8)))[1].schema.field_by_id(101)
        params = {"index_type": "gpu_cagra", "metric_type": "L2", "build_algo": "NN_DESCENT", "adapt_for_cpu": "false"}
        stored = registry.validate_definition(params | ({"graph_degree": degree} if degree else {}), vectors)
        resolved = registry.resolve(stored, vectors)
        assert (resolved.index_type, resolved.params) == ("HNSW", {"M": links, "efConstruction": 128})
        assert registry.validate_search("GPU_CAGRA", resolved.metric, {"itopk_size": 16}, 50)["ef"] == 16
        assert registry.validate_search("GPU_CAGRA", resolved.metric, {"itopk_size": 16, "ef": 70})["ef"] == 70

    run(scenario)


VECTORS = draw(4000, 32)


def fill(client: MilvusClient, name: str, row_count: int, index_type: str, **params: int) -> None:
    schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=VECTORS.shape[1])
    index = client.prepare_index_params("vector", index_type=index_type, metric_type="L2", params=params)
    client.create_collection(name, schema=schema, index_params=index)
    client.insert(name, [{"id": key, "vector": VECTORS[key]} for key in range(row_count)])
    client.flush(name)


def check_indexed(client: MilvusClient, name: str, row_count: int, **params: int) -> None:
    wait_until(lambda: client.describe_index(name, "vector")["indexed_rows"] == row_count, "the index")
    found = client.search(name, VECTORS[:row_count:20], limit=10, search_params={"params": params})
    assert np.mean([hits[0]["id"] == 20 * number for number, hits in enumerate(found)]) >= 0.98


def list_workers(server: LocalServer) -> list[psutil.Process]:
    children = psutil.Process(server.process.pid).children(recursive=True)
    return [one for one in children if one.status() != psutil.STATUS_ZOMBIE and "gpu.worker" in str(one.cmdline())]


def list_written(server: LocalServer) -> list[str]:
    lines = [line for line in server.errors().splitlines() if "index.written" in line and "HNSW" in line]
    return [line.partition("device=")[2].split()[0] for line in lines]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalServer]:
    assert KERNEL.wait()
    provide_torch(monkeypatch)
    flags = ("--set", f"index.device={TORCH_CPU}", "--log-level", "info", "--processes", "1")
    running = LocalServer(tmp_path, *flags, spawn=True)
    try:
        yield running.wait_ready()
    finally:
        running.kill()


@pytest.mark.extended
def test_a_gpu_index_is_linked_on_the_device_and_lives_on_without_one(server: LocalServer) -> None:
    client = MilvusClient(server.uri)
    fill(client, "rows", 2000, "GPU_CAGRA", graph_degree=16, intermediate_graph_degree=32)
    check_indexed(client, "rows", 2000, itopk_size=64, search_width=8)
    assert list_written(server) == [TORCH_CPU]
    (worker,) = list_workers(server)
    assert server.stop() == 0
    wait_until(lambda: not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE, "the subprocess's end")
    plain = LocalServer(server.folder, "--log-level", "info", "--processes", "1").wait_ready()
    try:
        client = MilvusClient(plain.uri)
        client.insert("rows", [{"id": key, "vector": VECTORS[key]} for key in range(2000, 4000)])
        client.flush("rows")
        check_indexed(client, "rows", 4000)
        assert set(list_written(plain)) == {"cpu"}
        assert list_workers(plain) == []
        with pytest.raises(MilvusException, match=r"set index\.device=cuda"):
            fill(client, "other", 1, "GPU_CAGRA")
    finally:
        plain.kill()


@pytest.mark.extended
def test_a_drop_stops_the_subprocess_and_its_death_loses_nothing(server: LocalServer) -> None:
    def start_frozen_build(name: str) -> psutil.Process:
        (worker,) = list_workers(server)
        worker.suspend()
        fill(client, name, 2000, "HNSW", M=8, efConstruction=32)
        with open(f"/proc/{worker.pid}/fd/0", "rb") as requests:
            wait_until(lambda: select.select([requests], [], [], 0)[0], "the build's request")
        return worker

    client = MilvusClient(server.uri)
    start_frozen_build("dropped")
    assert f"2,000 rows of the index vector, on {TORCH_CPU}" in elanus("jobs", "--from", server.uri).stdout
    client.drop_collection("dropped")
    wait_until(lambda: not list_workers(server), "the end of the subprocess", within_s=30)
    fill(client, "warm", 1100, "HNSW", M=8, efConstruction=32)
    check_indexed(client, "warm", 1100)
    start_frozen_build("killed").kill()
    check_indexed(client, "killed", 2000)
    fill(client, "later", 1100, "HNSW", M=8, efConstruction=32)
    check_indexed(client, "later", 1100)
    assert list_written(server) == [TORCH_CPU, "cpu", "cpu"]
    assert list_workers(server) == []
    assert any("its process ended" in one["message"] for one in post(server.uri, "status")["warnings"])


@pytest.mark.extended
def test_a_server_refuses_a_device_that_does_not_exist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    provide_torch(monkeypatch)
    with pytest.raises(StartRefusedError, match=r"the device cuda:99: .* finds \d+ CUDA devices"):
        LocalServer(tmp_path, "--set", "index.device=cuda:99", spawn=True).wait_ready()
