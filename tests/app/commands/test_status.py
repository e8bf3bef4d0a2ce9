"""`elanus status` output for a cluster with an unresponsive node, a departing node and an unowned shard."""

from __future__ import annotations

import msgspec

from elanus.app.commands.status import ClusterReport, FollowerReport, NodeReport, ShardReport, json, text, warnings
from elanus.app.commands.status_text import status_text
from elanus.app.server import certificate_expiry
from elanus.meta.records import NodeRecord, Pchannel
from elanus.model.channel import ORIGIN, Position
from elanus.model.status import StatusReport, StatusWarning
from elanus.model.timestamp import compose
from elanus.nodes.protocols.contracts import NodeStatus, ProcessStatus, ShardStatus

PROCESS = ProcessStatus(role="x", version="1", process_id=1, up_s=61.0, resident_bytes=3 << 20, cpu_s=1.0)
STATUS = ShardStatus(
    vchannel="c_0_7v0",
    manifest_version=4,
    flushed_through=ORIGIN,
    flushed_timestamp=compose(1_000_000),
    row_counts={1: 5, 2: 6},
    growing_bytes=700,
    served_version=3,
    pinned_version=3,
    last_timestamp=compose(1_002_500),
)
BEHIND = msgspec.structs.replace(STATUS, last_timestamp=compose(1_001_000))
REPORT = ClusterReport(
    cluster_id="abc",
    nodes=[
        NodeReport(record=NodeRecord(role="coordinator", node_id=1, address="h:1#t"), leads=True, process=PROCESS),
        NodeReport(record=NodeRecord(role="streaming", node_id=2, address="h:2#t")),
        NodeReport(
            record=NodeRecord(role="query", node_id=3, address="h:3#t", draining=True),
            process=PROCESS,
            held=NodeStatus(segments={11: Position(1, 2, 3)}, indexes={}, memory_bytes=5 << 20),
        ),
    ],
    channels=[Pchannel(name="c_0", term=5, owner=2), Pchannel(name="c_1", term=1)],
    shards=[
        ShardReport(
            vchannel="c_0_7v0",
            collection="films",
            owner=2,
            term=5,
            manifest_version=4,
            status=STATUS,
            followers=[FollowerReport(node_id=4, status=BEHIND), FollowerReport(node_id=5, status=STATUS)],
        ),
        ShardReport(vchannel="c_1_7v1", collection="films", owner=0, term=1, manifest_version=2),
    ],
)


def test_text_output() -> None:
    lines = [line.split() for line in text(REPORT).splitlines()]
    assert lines[0] == ["cluster", "abc:", "unavailable"]
    assert ["1", "coordinator", "(active)", "ready", "1.0", "min", "3.0", "MiB"] in lines
    assert ["2", "streaming", "silent"] in lines
    assert ["3", "query", "leaving", "1.0", "min", "3.0", "MiB", "1", "(5.0", "MiB)"] in lines
    assert ["2", "h:2"] in lines
    assert ["c_1", "none", "1"] in lines
    assert ["critical:", "no", "streaming", "node", "owns", "c_1"] in lines
    message = ["c_0_7v0", "films", "2", "5", "4", "3", "11", "700", "2.5", "s", "4", "(1.5", "s),", "5", "(0.0", "s)"]
    assert message in lines
    assert ["c_1_7v1", "films", "none", "1", "2", "silent"] in lines
    assert ["11", "3"] in lines


def test_coordinators_report_is_shown_as_for_a_server_with_each_warning_once() -> None:
    warning = StatusWarning(kind="open_port", message="proxy 9: open", advice="Close it.")
    store = StatusReport(warnings=(warning,))
    shown = text(msgspec.structs.replace(REPORT, store=store, warnings=[warning.message]))
    assert shown.startswith(status_text("cluster abc", store))
    assert shown.count(warning.message) == 1


def test_certificates_are_listed_with_expiry_warnings() -> None:
    day_ms, now_ms = 86_400_000, 1_800_000_000_000
    assert certificate_expiry.warnings({"a": now_ms + 31 * day_ms}, now_ms) == ()
    (soon, over) = certificate_expiry.warnings({"a": now_ms + 12 * day_ms, "b": now_ms - 1}, now_ms)
    assert "of a expires on 2027-01-27, in 12 days" in soon
    assert "of b expired on 2027-01-15" in over
    process = msgspec.structs.replace(PROCESS, certificates={"server.tls_certificate": now_ms})
    node = NodeReport(record=NodeRecord(role="proxy", node_id=9, address="h:1#t"), process=process)
    lines = text(ClusterReport(cluster_id="abc", nodes=[node], channels=[], shards=[], warnings=[soon])).splitlines()
    assert ["9", "server.tls_certificate", "2027-01-15"] in [line.split() for line in lines]
    assert f"warning: {soon}" in lines


def test_warning_shared_by_processes_is_printed_once() -> None:
    open_port = msgspec.structs.replace(PROCESS, client_address="0.0.0.0:19530", lets_everybody_in=True)
    processes = [("proxy", open_port), ("proxy", open_port), ("proxy", None), ("query", PROCESS)]
    nodes = [
        NodeReport(record=NodeRecord(role=role, node_id=number), process=process)
        for number, (role, process) in enumerate(processes, 1)
    ]
    (message,) = warnings(nodes, 0)
    assert message.startswith("proxy 1, proxy 2: anyone who can reach 0.0.0.0:19530 can read")


def test_json_output() -> None:
    assert msgspec.json.decode(json(REPORT))["nodes"][0]["process"]["resident_bytes"] == 3 << 20
