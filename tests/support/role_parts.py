"""Roles and their parts for tests that build no server."""

from __future__ import annotations

from collections.abc import Mapping

from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.interfaces import Clock, Runtime
from elanus.base.telemetry.events import QUIET
from elanus.functions.contract import Services
from elanus.nodes.cluster.process_monitor import ProcessMonitor
from elanus.nodes.cluster.protocol_version import ClusterProtocol
from elanus.nodes.cluster.replica_choice import no_zones
from elanus.nodes.data.memory import TaskMemory
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import Coordinator, Streaming
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.recall.monitor import RecallSampling
from elanus.nodes.proxy.shard_router import RETRY_DEADLINE_S
from elanus.objects.import_sources import ImportSources
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import ObjectStore
from elanus.quotas.rates import NO_LIMITS


def new_proxy(runtime: Runtime, coordinator: Coordinator, nodes: Mapping[int, Streaming], services: Services) -> Proxy:
    """Create a standalone server's proxy, without quotas or recall samples."""
    return Proxy(
        runtime,
        coordinator,
        nodes,
        RETRY_DEADLINE_S,
        NO_LIMITS,
        services,
        objects=MemoryObjectStore(),
        monitor=ProcessMonitor(runtime.memory, QUIET),
        recall_sampling=RecallSampling(),
        is_remote=no_zones,
        protocol=ClusterProtocol(),
        is_in_cluster=False,
        checks_plans=False,
        keeps_stale_policy=False,
        take_tokens=None,
    )


def new_data_node(runtime: Runtime, objects: ObjectStore) -> DataNode:
    """Create a data node with one thread, which imports only from `objects`."""
    return DataNode(runtime, objects, 1, Services(runtime), ImportSources(runtime, objects), flush_bytes=0)


def new_task_memory(clock: Clock, budget: MemoryBudget, flush_bytes: int = 0) -> TaskMemory:
    """Create the memory of a data node that has no join to stop."""
    return TaskMemory(clock, budget, flush_bytes=flush_bytes, events=QUIET, on_wait=lambda: None)
