"""A real cluster works around a node that stays broken, names it, and takes it back once it is mended.

The faults run in order on one cluster, under clients whose history is checked after each.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from tests.cluster.broken_nodes import FAULTS, Clients, broken, is_ready
from tests.cluster.clusters import Cluster, add_two_of_each_role, real_cluster, start_store
from tests.cluster.hosts import need_hosts
from tests.support.services import BUCKET
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.soak]

LEASE_S = 8.0
WAIT_S_MAX = 180.0
"""Only ends a test that would never pass. `bench.parts.availability` measures the times."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Clients]]:
    def add_processes(cluster: Cluster) -> None:
        cluster.lease_s = LEASE_S
        cluster.settings = {"log.pchannel_count": "4", "compute.serving_threads": "1", "index.build_threads": "1"}
        add_two_of_each_role(cluster)

    need_hosts()
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("cluster")
        cluster = stack.enter_context(real_cluster(folder, start_store, BUCKET, add_processes))
        clients = Clients(cluster)
        stack.callback(clients.stop)
        yield cluster, clients


@pytest.mark.parametrize("name", FAULTS)
def test_cluster_heals_while_the_fault_lasts(lab: tuple[Cluster, Clients], name: str) -> None:
    cluster, clients = lab

    def wait_for_status(is_evicted: bool) -> Any:
        def fetch_if_so() -> Any:
            report = clients.fetch_status()
            states = {node["state"] for node in report["nodes"]}
            is_so = "evicted" in states if is_evicted else report["health"] == "ok"
            return report if is_so else False

        return wait_until(fetch_if_so, clients.fetch_status, ignoring=OSError, within_s=WAIT_S_MAX, pause_s=1.0)

    wait_for_status(False)
    clients.wait_well(WAIT_S_MAX)
    with broken(cluster, name) as process:
        wait_for_status(True)
        clients.wait_well(WAIT_S_MAX)
        report = wait_for_status(True)
        assert report["health"] == "degraded"
        assert [node["id"] for node in report["nodes"] if node["state"] == "evicted"] == [process.node_id]
        messages = [warning["message"] for warning in report["warnings"] if warning["kind"] == "node_unfit"]
        assert any(message.startswith(f"{process.role} {process.node_id} ") for message in messages), messages
        unready = [other for other in cluster.processes.values() if not is_ready(cluster, other)]
        assert unready == [process] * (process.role == "proxy")
    wait_for_status(False)
    clients.wait_well(WAIT_S_MAX)
    clients.verify()
    assert not cluster.faults()
