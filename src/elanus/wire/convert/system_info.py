"""Presents the status report as Milvus's `system_info`, from which Attu draws its home and system pages."""

from __future__ import annotations

import os
import platform
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final, NamedTuple

import elanus
from elanus.model.status import DiskUse, NodeSummary, StatusReport

_PARTS: Final[Mapping[str, tuple[str, ...]]] = {
    "proxy": ("rootcoord", "datacoord", "querycoord", "datanode", "querynode"),
    "rootcoord": ("datacoord", "querycoord"),
    "datacoord": ("rootcoord", "querycoord", "datanode"),
    "querycoord": ("rootcoord", "datacoord", "querynode"),
    "datanode": (),
    "querynode": (),
}
"""Milvus's components and the components that each calls. Attu draws this topology and needs all of them."""
_ROLES: Final = {"proxy": "proxy", "datanode": "data", "querynode": "query", "streamingnode": "streaming"}
"""The other components are the active coordinator."""


class Build(NamedTuple):
    """In place of Milvus's build time, commit and Go version: the installation time, and two releases."""

    time: str
    source: str
    language: str


@cache
def describe_build() -> Build:
    """Describe this installation."""
    installed_s = os.path.getmtime(elanus.__file__)
    return Build(_format_time(installed_s), f"elanus {elanus.__version__}", f"python {platform.python_version()}")


def deploy_mode(is_cluster: bool) -> str:
    """Return Milvus's name for the kind of deployment."""
    return "DISTRIBUTED" if is_cluster else "STANDALONE"


def describe_system(report: StatusReport, version: str) -> dict[str, Any]:
    """Describe each process once for every component that it runs. A report without nodes yields no figures."""
    is_cluster = report.mode == "cluster"
    kinds = [*_PARTS, "streamingnode"] if is_cluster else list(_PARTS)
    components = list(enumerate(((kind, node) for kind in kinds for node in _find_nodes(report, kind)), 1))
    build = describe_build()
    system = {
        "build_version": version,
        "build_time": build.time,
        "system_version": build.source,
        "used_go_version": build.language,
        "deploy_mode": deploy_mode(is_cluster),
    }
    entries = []
    for number, (kind, node) in components:
        connected = [
            {"connected_identifier": other, "type": "forward", "target_type": other_kind}
            for other, (other_kind, _) in components
            if other_kind in _PARTS.get(kind, ())
        ]
        node_id = node.id if is_cluster and report.nodes else number
        infos = {
            "has_error": node.state != "ready",
            "error_reason": "" if node.state == "ready" else node.state,
            "name": f"{kind}{node_id}",
            "hardware_infos": _describe_hardware(node),
            "system_info": system,
            "created_time": _format_time(report.at_ms / 1000 - node.up_s) if node.up_s else "",
            "updated_time": _format_time(report.at_ms / 1000),
            "type": kind,
            "id": node_id,
        }
        entries.append({"identifier": number, "connected": connected, "infos": infos})
    return {"nodes_info": entries}


def _find_nodes(report: StatusReport, kind: str) -> list[NodeSummary]:
    if not report.nodes:
        return [NodeSummary()]
    if report.mode != "cluster":
        return [report.nodes[0]]
    if kind in _ROLES:
        return [node for node in report.nodes if _ROLES[kind] in node.roles]
    return [node for node in report.nodes if node.leader]


def _describe_hardware(node: NodeSummary) -> dict[str, Any]:
    disk = node.disk or DiskUse(free_bytes=0, total_bytes=0)
    core_s = node.up_s * node.cores
    return {
        "ip": node.address,
        "cpu_core_count": node.cores,
        "cpu_core_usage": min(100.0, 100 * node.cpu_s / core_s) if core_s else 0,  # the mean since the start
        "memory": node.memory.limit_bytes or node.machine_memory_bytes,
        "memory_usage": node.resident_bytes,
        "disk": disk.total_bytes,
        "disk_usage": disk.total_bytes - disk.free_bytes,
    }


def _format_time(unix_s: float) -> str:
    """Format a time as Go does."""
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%S.%f +0000 UTC")
