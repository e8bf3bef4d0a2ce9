"""Words the verdicts on unfit nodes for the status report."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from elanus.model.fitness import BROKER, BROKER_WRITES, DISK, PEER, STORE, STORE_WRITES, Verdict
from elanus.model.history import format_time
from elanus.model.status import CRITICAL, WARNING, NodeSummary, StatusWarning, Unfitness

_REMEDIES: Final = {
    STORE: "Check its credentials for the object store, and its route there.",
    STORE_WRITES: "Check its permissions for the object store, and its route there.",
    BROKER: "Check its credentials for the broker, and its route there.",
    BROKER_WRITES: "Check the topic, the node's permissions for it, and its route to the broker.",
    DISK: "Check or replace the disk of its data or cache directory.",
    PEER: "Check the firewall and the routes between these nodes, and their advertised addresses.",
}
_OUTCOMES: Final = {
    "coordinator": "It does not lead until it is mended.",
    "proxy": "It is not ready, and closes its connections, until it is mended.",
}


def warn_of_verdict(verdict: Verdict) -> StatusWarning:
    """Return the warning about an unfit node. It is critical unless other nodes do its work."""
    name = f"{verdict.role} {verdict.node_id}" if verdict.role else "the server"
    advice = _REMEDIES.get(verdict.kind, "See its log.")
    if verdict.is_evicted:
        advice += " " + _OUTCOMES.get(verdict.role, "Other nodes do its work until it is mended.")
    elif verdict.role:
        advice += f" It stays in service, because {verdict.kept_because}."
    return StatusWarning(
        severity=WARNING if verdict.is_evicted else CRITICAL,
        kind="node_unfit",
        message=f"{name} has been unfit since {format_time(verdict.since_ms)}: {verdict.cause}",
        advice=advice,
    )


def mark_unfit(node: NodeSummary, verdicts: Iterable[Verdict]) -> NodeSummary:
    """Return the node's summary with the verdict on it, if there is one."""
    verdict = next((verdict for verdict in verdicts if verdict.node_id == node.id), None)
    if verdict is None:
        return node
    unfit = Unfitness(check=verdict.kind, cause=verdict.cause, since_ms=verdict.since_ms, evicted=verdict.is_evicted)
    if verdict.is_evicted:
        return replace(node, state="evicted", unfit=unfit)
    return replace(node, state="unfit" if node.state == "ready" else node.state, unfit=unfit)
