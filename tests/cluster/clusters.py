"""A real cluster on one machine: each role is a process in its own network namespace, behind nginx."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from pymilvus import MilvusClient

from tests.cluster.balancers import nginx
from tests.cluster.hosts import Hosts
from tests.cluster.logs import ClusterLog, cluster_log
from tests.support.launcher import kill, launch, stop
from tests.support.servers import elanus
from tests.support.services import Radosgw, Service, s3_environment, start_etcd, start_minio, start_moto
from tests.support.waiting import wait_until

LEASE_S = 2.0
FAULT_MARKS = ("Traceback", "task.failed", "call.failed")
STOP_S_MAX = 30.0
CLIENT_PORT = 19530
PEER_PORT = 19531
COUNTS = {"coordinator": 2, "streaming": 2, "query": 2, "data": 2, "proxy": 2}

# Small sizes keep flushes, index builds, merges and moves running continuously.
BUSY = {
    "segment.flush_bytes_max": "65536",
    "segment.segment_bytes_max": "1048576",
    "segment.flush_idle_s": "0.5",
    "compaction.retention_ms": "0",
    "log.pchannel_count": "4",
    "cluster.cache_bytes_max": "2097152",
    "compute.serving_threads": "1",
    "index.build_threads": "1",
}


class RoleProcess:
    """A restartable `elanus run` process."""

    def __init__(self, name: str, command: list[str], environment: Mapping[str, str], log: Path) -> None:
        self.name = name
        self.role = name.partition("-")[0]
        self._command = command
        self._environment = {**os.environ, **environment}
        self._log = log
        self.process: subprocess.Popen[str] | None = None
        self.node_id = 0
        self.address = ""
        self.heard = 0

    def start(self) -> None:
        """Start the process without waiting for it."""
        with self._log.open("ab") as log:
            self.process = launch(self._command, log, self._environment, stdout=subprocess.PIPE)

    def wait_ready(self) -> None:
        """Wait until the process has printed its address and node id."""
        assert self.process is not None and self.process.stdout is not None
        line = self.process.stdout.readline()
        assert f" {self.role} " in line, f"{self.name} said {line!r}; {self.said()[-2000:]}"
        self.address = line.partition(" on ")[2].split(",")[0].strip()
        self.node_id = int(line.partition(f" {self.role} ")[2].split()[0])

    @property
    def is_alive(self) -> bool:
        """Whether the process is running."""
        return self.process is not None and self.process.poll() is None

    def said(self) -> str:
        """Return the standard error output of all incarnations."""
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    def signal(self, number: int) -> None:
        """Send a signal."""
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait."""
        if self.process is not None:
            kill(self.process)

    def stop(self, timeout_s: float = STOP_S_MAX) -> int:
        """Send SIGTERM and return the exit code."""
        assert self.process is not None
        return stop(self.process, timeout_s)

    def restart(self) -> None:
        """Restart the process and wait until it is ready."""
        self.kill()
        self.start()
        self.wait_ready()


@dataclass
class Cluster:
    """Services, hosts and processes of one cluster."""

    folder: Path
    etcd: Service
    store: Service
    hosts: Hosts
    log: ClusterLog
    meta_url: str
    store_url: str
    environment: dict[str, str]
    addresses: dict[str, str]
    processes: dict[str, RoleProcess] = field(default_factory=dict)
    balancer: Service | None = None
    lease_s: float = LEASE_S
    settings: Mapping[str, str] = field(default_factory=BUSY.copy)

    @property
    def uri(self) -> str:
        """The URI for `MilvusClient`: nginx in front of the proxies."""
        assert self.balancer is not None
        return f"http://127.0.0.1:{self.balancer.port}"

    def add(self, name: str, zone: str = "", **settings: str) -> RoleProcess:
        """Add a process on a new host, without starting it."""
        address = self.hosts.add(name, zone)
        cache = self.folder / "cache" / name
        cache.mkdir(parents=True)
        command = [*self.hosts.prefix(name), sys.executable, "-m", "elanus", "run", name.partition("-")[0]]
        command += ["--meta", self.meta_url, "--store", self.store_url, "--wal", self.log.url]
        command += ["--cache", str(cache), "--host", address, "--port", str(CLIENT_PORT), "--metrics-port", "9091"]
        command += ["--peer-host", address, "--peer-port", str(PEER_PORT), "--lease", str(self.lease_s)]
        command += ["--log-level", "info"]
        for setting, value in {"access.enabled": "false", **self.settings, **settings}.items():
            command += ["--set", f"{setting}={value}"]
        made = RoleProcess(name, command, self.environment, self.folder / f"{name}.log")
        self.processes[name] = made
        return made

    def of(self, role: str) -> list[RoleProcess]:
        """Return the processes of a role."""
        return [process for process in self.processes.values() if process.role == role]

    def status(self) -> Any:
        """Return the output of `elanus status --json`."""
        words = ["status", "--json", "--meta", f"etcd://127.0.0.1:{self.etcd.port}/{self.meta_url.rpartition('/')[2]}"]
        done = elanus(*words)
        assert done.returncode == 0, done.stderr
        return msgspec.json.decode(done.stdout)

    def active_coordinator(self) -> RoleProcess:
        """Return the leading coordinator."""
        return self._named(next(node["record"]["node_id"] for node in self.status()["nodes"] if node["leads"]))

    def owners(self) -> dict[str, RoleProcess]:
        """Return the owner of each pchannel, where it is one of these processes."""
        known = {process.node_id: process for process in self.processes.values()}
        channels = self.status()["channels"]
        return {one["name"]: known[one["owner"]] for one in channels if one.get("owner", 0) in known}

    def _named(self, node_id: int) -> RoleProcess:
        return next(process for process in self.processes.values() if process.node_id == node_id)

    def revive(self) -> None:
        """Start every process that is dead, and wait until all are ready."""
        dead = [process for process in self.processes.values() if not process.is_alive]
        for process in dead:
            process.kill()
            process.start()
        for process in dead:
            process.wait_ready()

    def faults(self) -> list[str]:
        """Return the unexpected failures logged since the last call."""
        found = []
        for process in self.processes.values():
            output = process.said()
            new, process.heard = output[process.heard :], len(output)
            marks = [line for line in new.splitlines() if any(mark in line for mark in FAULT_MARKS)]
            found += [f"{process.name}: {line}" for line in marks]
        return found


def add_two_of_each_role(cluster: Cluster) -> None:
    """Add the usual processes."""
    for role, count in COUNTS.items():
        for number in range(1, count + 1):
            cluster.add(f"{role}-{number}")


@contextmanager
def real_cluster(
    folder: Path,
    make_store: Callable[[Path], Service],
    bucket: str,
    add_processes: Callable[[Cluster], None] = add_two_of_each_role,
) -> Iterator[Cluster]:
    """Run processes of each role behind nginx, on etcd and an S3-compatible store."""
    with ExitStack() as stack:
        etcd = start_etcd(folder, "--unsafe-no-fsync")
        stack.callback(etcd.kill)
        (folder / "store").mkdir()
        store = make_store(folder / "store")
        stack.callback(store.kill)
        hosts = Hosts()
        stack.callback(hosts.close)
        addresses = {"etcd": hosts.publish(etcd.port), "store": hosts.publish(store.port)}
        log = stack.enter_context(cluster_log(folder, hosts.gateway))
        environment = s3_environment(store.port) | {"AWS_ENDPOINT_URL": f"http://{addresses['store']}"}
        cluster = Cluster(
            folder,
            etcd,
            store,
            hosts,
            log,
            f"etcd://{addresses['etcd']}/cluster",
            f"s3://{bucket}/cluster",
            environment | log.environment,
            addresses,
        )
        stack.callback(lambda: [process.kill() for process in cluster.processes.values()])
        add_processes(cluster)
        cluster.revive()
        upstreams = [f"{hosts.address(process.name)}:{CLIENT_PORT}" for process in cluster.of("proxy")]
        cluster.balancer = stack.enter_context(nginx(upstreams, folder / "nginx"))
        wait_serving(cluster.uri)
        yield cluster


def start_store(directory: Path) -> Service:
    """Start radosgw, or the store in TEST_STORE: `minio` or `moto`."""
    stores = {"radosgw": Radosgw, "minio": start_minio, "moto": start_moto}
    return stores[os.environ.get("TEST_STORE", "radosgw")](directory)


def wait_serving(uri: str) -> None:
    """Wait until a DDL operation succeeds."""

    def list_collections() -> None:
        with closing(MilvusClient(uri, timeout=5, dedicated=True)) as client:
            client.list_collections(timeout=5)

    wait_until(list_collections, "the cluster to serve", ignoring=Exception, pause_s=0.2)


def stop_for(process: RoleProcess, seconds: float) -> None:
    """Pause the process with SIGSTOP for `seconds`."""
    process.signal(signal.SIGSTOP)
    time.sleep(seconds)
    process.signal(signal.SIGCONT)
