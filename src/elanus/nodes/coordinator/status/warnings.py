"""Turns the state of a store into warnings that say what to do."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from elanus.model.health import Condition, ConditionKind
from elanus.model.status import CRITICAL, WARNING, BackupStatus, ChannelSummary, NodeSummary, StatusWarning
from elanus.nodes.protocols.monitoring import ProcessReport

BACKUP_GRACE_S: Final = 300.0
"""A continuous backup is overdue after two intervals and this time. The alert ElanusBackupOverdue has the same rule."""
_ADVICE: Final = {
    ConditionKind.LOADING: "Reads of it wait. If it makes no progress, check the memory of the query nodes.",
    ConditionKind.QUARANTINED: "Run `elanus check` to list the damaged files, and then `elanus repair`.",
    ConditionKind.WRITES_REFUSED: "Free disk space or memory; clients may retry their writes.",
    ConditionKind.TORN_WRITE: "Repeat the writes that are missing. Deleting the named file ends this warning.",
}
_FAILING: Final = (ConditionKind.QUARANTINED, ConditionKind.WRITES_REFUSED)
_NEEDED_FOR: Final = {
    "streaming": "writes and reads",
    "query": "reads of sealed data",
    "data": "indexes and compactions",
}


def of_condition(condition: Condition) -> StatusWarning:
    """Return the warning for a degraded condition."""
    database, _, collection = condition.collection.partition(".")
    return StatusWarning(
        severity=CRITICAL if condition.kind in _FAILING else WARNING,
        kind=condition.kind.value,
        message=condition.line(),
        advice=_ADVICE.get(condition.kind, "See the server's log."),
        database=database,
        collection=collection,
    )


def of_backup(backup: BackupStatus | None) -> Iterator[StatusWarning]:
    """Yield a warning if a continuous backup has fallen behind."""
    if backup is not None and backup.interval_s and backup.age_s > 2 * backup.interval_s + BACKUP_GRACE_S:
        yield StatusWarning(
            kind="backup_overdue",
            message=f"the last backup is {backup.age_s:,.0f} s old, but one is due every {backup.interval_s:g} s",
            advice="See the output of `elanus backup --every`. If it was stopped for good, a single backup ends this.",
        )


def of_processes(reports: Mapping[int, ProcessReport]) -> Iterator[StatusWarning]:
    """Yield the processes' own warnings, each once. In a cluster, its message names the nodes concerned."""
    concerned: dict[StatusWarning, list[str]] = {}
    for node_id, report in reports.items():
        for warning in report.warnings:
            names = concerned.setdefault(warning, [])
            if report.mode == "cluster":
                names.append(f"{report.node.roles[0]} {node_id}")
    for warning, names in concerned.items():
        yield replace(warning, message=f"{', '.join(names)}: {warning.message}") if names else warning


def of_nodes(nodes: Sequence[NodeSummary], channels: Sequence[ChannelSummary]) -> Iterator[StatusWarning]:
    """Yield warnings about silent nodes, missing roles, and channels that have no owner or cannot be opened."""
    for node in nodes:
        if node.state == "silent" and node.unfit is None:
            yield StatusWarning(
                kind="node_silent",
                message=f"{', '.join(node.roles)} {node.id} does not answer",
                advice="Other nodes take over when its lease expires. If it is running, check its log and its load.",
            )
    for role, work in _NEEDED_FOR.items():
        if not any(role in node.roles for node in nodes):
            yield StatusWarning(
                severity=WARNING if role == "data" else CRITICAL,
                kind="role_missing",
                message=f"there is no {role} node, so {work} wait",
                advice=f"Start one with `elanus run {role}`.",
            )
    yield from _of_open_errors(channels)
    if orphans := [one.name for one in channels if not one.owner and not one.open_error]:
        yield StatusWarning(
            severity=CRITICAL,
            kind="channel_unowned",
            message=f"no streaming node owns {', '.join(orphans)}",
            advice="This is normal for seconds during a failover. If it lasts, check the streaming nodes and the WAL.",
        )


def _of_open_errors(channels: Sequence[ChannelSummary]) -> Iterator[StatusWarning]:
    """Yield one warning for each reason why channels cannot be opened."""
    names_by_error: dict[str, list[str]] = {}
    for channel in channels:
        if channel.open_error:
            names_by_error.setdefault(channel.open_error, []).append(channel.name)
    for error, names in names_by_error.items():
        yield StatusWarning(
            severity=CRITICAL,
            kind="channel_unowned",
            message=f"no streaming node can open {', '.join(names)}: {error}",
            advice="The coordinator keeps trying. If a broker has lost records for good, stop the cluster and run "
            "`elanus rebuild --allow-data-loss`, which keeps all that was flushed.",
        )
