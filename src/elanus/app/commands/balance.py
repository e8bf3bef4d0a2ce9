"""The implementation of `elanus balance` and `elanus drain`."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from elanus.app.commands import flags
from elanus.app.commands.cluster_connection import ClusterConnection, connect_to_cluster
from elanus.app.commands.terminal import table, write_output
from elanus.app.config.settings import SettingsError
from elanus.base.errors import OutcomeUnknownError, UnavailableError
from elanus.meta.catalog import fetch_all
from elanus.meta.records import NODES, NodeRecord
from elanus.nodes.cluster.coordinator_client import active_coordinator
from elanus.nodes.protocols.balancing import BalanceControl, BalanceReport, Draining

POLL_S: Final = 0.5
_COLUMNS: Final = ("node", "role", "zone", "state", "owned channels", "followed channels", "segments")


def run_balance(args: argparse.Namespace) -> None:
    """Run `elanus balance`."""
    _run(args, lambda cluster: balance(cluster, args.change))


def run_drain(args: argparse.Namespace) -> None:
    """Run `elanus drain`."""
    _run(args, lambda cluster: drain(cluster, args.node, undo=args.undo, wait_s=args.wait))


def _run(args: argparse.Namespace, command: Callable[[ClusterConnection], Awaitable[str]]) -> None:
    settings = flags.load(args).cluster
    if not settings.meta:
        raise SettingsError("give the cluster's --meta")

    async def main() -> str:
        async with connect_to_cluster(settings) as cluster:
            return await command(cluster)

    write_output(asyncio.run(main()))


async def balance(cluster: ClusterConnection, change: str | None) -> str:
    """Suspend or resume balancing if `change` says so, and return the report as text."""
    coordinator = _coordinator(cluster)
    if change is not None:
        await coordinator.suspend_balancing(change == "suspend")
    return _text(await coordinator.balance_report())


async def drain(cluster: ClusterConnection, node_id: int, *, undo: bool, wait_s: float) -> str:
    """Drain a node or take that back, and return the outcome as text.

    Raises SettingsError for a wrong node, and UnavailableError if it still holds work after `wait_s`.
    """
    records = {one.record.node_id: one.record for one in await fetch_all(cluster.meta, NodeRecord, NODES)}
    record = records.get(node_id)
    if record is None or record.role not in ("streaming", "query", "data"):
        raise SettingsError(f"there is no streaming, query or data node {node_id}; `elanus balance` lists them")
    await cluster.transport.connect(record.address, Draining).set_draining(not undo)
    name = f"{record.role} node {node_id}"
    if undo:
        return f"{name} is back in service\n"
    if not wait_s or record.role == "data":
        return f"{name} is draining, and gets no new work\n"
    clock, coordinator = cluster.runtime.clock, _coordinator(cluster)
    end_s, was_empty = clock.monotonic_s() + wait_s, False
    while clock.monotonic_s() < end_s:
        with suppress(UnavailableError, OutcomeUnknownError):  # The coordinator may be failing over.
            nodes = (await coordinator.balance_report()).nodes
            is_empty = all(one.is_draining and one.is_empty for one in nodes if one.node_id == node_id)
            if is_empty and was_empty:  # Twice, since a channel has no owner during the last step of its move.
                return f"{name} is drained, and can be stopped\n"
            was_empty = is_empty
        await clock.sleep(POLL_S)
    raise UnavailableError(f"{name} still holds work after {wait_s:g} s, and goes on draining; see `elanus balance`")


def _coordinator(cluster: ClusterConnection) -> BalanceControl:
    return active_coordinator(cluster.runtime.clock, cluster.meta, cluster.transport, tasks=cluster.runtime.tasks)


def _text(report: BalanceReport) -> str:
    rows = [
        (
            *(str(one.node_id), one.role, one.zone, "draining" if one.is_draining else "in service"),
            *(str(count or "") for count in (one.owned_channels, one.followed_channels, one.segments)),
        )
        for one in report.nodes
    ]
    return f"Balancing is {'suspended' if report.is_suspended else 'on'}.\n\n{table(_COLUMNS, rows)}"
