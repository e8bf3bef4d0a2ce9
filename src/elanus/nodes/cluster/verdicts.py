"""Turns the results of all nodes' checks into verdicts. Everything here is a pure function.

A node is *unfit* if one of its checks has a lasting failure, or if it is the end that explains a lasting failure of the
link between two nodes. It is also *evicted*, and so loses its work, if all of these hold:

1. It fails the check now, and a *witness* passes it: a node of its role that is in service. For a link, the witness
   takes the node's place at its end. So an outage that all share evicts nobody.
2. Another node of its role is fit, and not draining. A topic that fails for all does not count against it.
3. At most a third of the role, or one node, is then evicted.
4. Its work fits on the others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from elanus.meta.records import NodeRecord
from elanus.model.fitness import BROKER, BROKER_WRITES, DISK, PEER, STORE, STORE_WRITES, Check, CheckResult, Verdict

NO_WITNESS: Final = "no other node of its role is known to pass the same check"
LAST_NODE: Final = "no other node of its role is fit to take over"
TOO_MANY: Final = "as many nodes of its role as may be are evicted already"
NO_ROOM: Final = "its segments would not fit on the other nodes of its resource group"
NOT_DECIDED: Final = "the active coordinator has not evicted it yet"

NAMED_PEERS_MAX: Final = 4
_BLAME_ORDER: Final = ("coordinator", "proxy", "streaming", "data", "query")
"""If either end explains a broken link, the one whose work is cheaper to move is blamed."""
_CAUSES: Final = {
    STORE: "it cannot read from the object store",
    STORE_WRITES: "it cannot write to the object store",
    BROKER: "it cannot reach the WAL's broker",
    BROKER_WRITES: "it cannot append to the WAL's broker",
    DISK: "it cannot write to its disk",
}

Objection = Callable[[NodeRecord, Sequence[int]], str]
"""Returns why a node's work must not move to the nodes with these ids, or an empty string."""


class _Link(NamedTuple):
    """The calls of one node to another, which have failed lately."""

    caller_id: int
    result: CheckResult

    @property
    def ends(self) -> tuple[int, int]:
        return self.caller_id, self.result.peer_id

    def other_end(self, node_id: int) -> int:
        return self.result.peer_id if node_id == self.caller_id else self.caller_id


@dataclass(frozen=True, slots=True)
class Reports:
    """The registered nodes with their results, the ids of those that are `evicted`, and of those that are `gone`."""

    records: Mapping[int, NodeRecord]
    evicted: Set[int] = frozenset()
    gone: Set[int] = frozenset()

    def list_serving(self, role: str = "") -> list[NodeRecord]:
        """Return the nodes that are in service, by id; of one role if it is given."""
        node_ids = sorted(self.records.keys() - self.evicted - self.gone)
        return [self.records[node_id] for node_id in node_ids if role in ("", self.records[node_id].role)]

    def list_links(self) -> list[_Link]:
        """Return the links between registered nodes that have failed lately."""
        return [
            _Link(caller_id, result)
            for caller_id, record in sorted(self.records.items())
            for result in record.checks
            if result.kind == PEER and not result.passes and result.peer_id in self.records
        ]


def judge(reports: Reports, objection: Objection) -> list[Verdict]:
    """Return the verdicts on the unfit nodes among those in service, the longest unfit first."""
    unfit = _blame_own_failures(reports)
    unfit |= _blame_links(reports, unfit.keys())
    evicted_ids = set(reports.evicted)
    verdicts = []
    for verdict in sorted(unfit.values(), key=lambda verdict: (verdict.since_ms, verdict.node_id)):
        record = reports.records[verdict.node_id]
        taker_ids = [
            other.node_id
            for other in reports.list_serving(record.role)
            if _can_take_over(unfit.get(other.node_id)) and not other.draining and other.unit != record.unit
        ]
        if not taker_ids:
            reason = LAST_NODE
        elif verdict.kept_because:
            reason = verdict.kept_because
        elif not is_within_limit(reports, record.role, {*evicted_ids, record.node_id}):
            reason = TOO_MANY
        else:
            reason = objection(record, taker_ids)
        if not reason:
            evicted_ids.add(record.node_id)
        verdicts.append(replace(verdict, kept_because=reason))
    return verdicts


def _can_take_over(verdict: Verdict | None) -> bool:
    """Return whether a node with this verdict may get another's work. One broken topic leaves it the other channels."""
    return verdict is None or (verdict.kind, verdict.kept_because) == (BROKER_WRITES, NO_WITNESS)


def is_within_limit(reports: Reports, role: str, evicted_ids: Collection[int]) -> bool:
    """Return whether the role may do without these nodes: they are at most a third of it or one, and not all."""
    records = [record for record in reports.records.values() if record.role == role]
    present = [record for record in records if record.node_id not in reports.gone or record.node_id in evicted_ids]
    units = {record.unit for record in present}
    evicted_units = {record.unit for record in present if record.node_id in evicted_ids}
    return evicted_units != units and len(evicted_units) <= max(1, len(units) // 3)


def has_failed_lately(reports: Reports, node_id: int) -> bool:
    """Return whether a check of the node, or a link between it and a node in service, has a recent failure."""
    if any(result.kind != PEER and not result.passes for result in reports.records[node_id].checks):
        return True
    serving_ids = {record.node_id for record in reports.list_serving()}
    return any(node_id in link.ends and link.other_end(node_id) in serving_ids for link in reports.list_links())


def list_suspects(reports: Reports, own: NodeRecord) -> set[Check]:
    """Return the checks with which this node could be a witness against a node in service."""
    suspects: set[Check] = set()
    serving_ids = {record.node_id for record in reports.list_serving()}
    for record in reports.list_serving(own.role):
        if record.node_id != own.node_id:
            suspects.update(result.check for result in record.checks if result.kind != PEER and not result.passes)
    for link in reports.list_links():
        caller, callee = (reports.records[node_id] for node_id in link.ends)
        if not serving_ids.issuperset(link.ends) or caller.role != own.role:
            continue
        if caller.node_id == own.node_id:
            suspects.update(Check(PEER, other.node_id) for other in reports.list_serving(callee.role))
        else:
            suspects.add(link.result.check)
    return suspects


def judge_alone(node_id: int, results: Iterable[CheckResult]) -> tuple[Verdict, ...]:
    """Return the verdict on a standalone server, if it is unfit."""
    lasting = [result for result in results if result.is_lasting]
    return (_describe_own_failure(node_id, "", lasting[0], LAST_NODE),) if lasting else ()


# --- a node's own checks --------------------------------------------------------------------------------------------
def _blame_own_failures(reports: Reports) -> dict[int, Verdict]:
    unfit = {}
    for record in reports.list_serving():
        lasting = [result for result in record.checks if result.is_lasting and result.kind != PEER]
        if not lasting:
            continue
        witnesses = _list_witnesses(reports, record, ())
        proven = [
            result
            for result in lasting
            if result.is_failing and any(_passes(witness, result.check) for witness in witnesses)
        ]
        reason = "" if proven else NO_WITNESS
        unfit[record.node_id] = _describe_own_failure(record.node_id, record.role, (proven or lasting)[0], reason)
    return unfit


def _describe_own_failure(node_id: int, role: str, result: CheckResult, kept_because: str) -> Verdict:
    cause = _CAUSES.get(result.kind, f"it fails the check {result.kind}")
    return Verdict(
        node_id=node_id,
        role=role,
        kind=result.kind,
        cause=f"{cause} ({result.error})",
        since_ms=result.since_ms,
        kept_because=kept_because,
    )


def _list_witnesses(reports: Reports, record: NodeRecord, blamed_ids: Collection[int]) -> list[NodeRecord]:
    others = (other for other in reports.list_serving(record.role) if other.unit != record.unit)
    return [other for other in others if other.node_id not in blamed_ids]


def _passes(record: NodeRecord, check: Check) -> bool:
    result = _find_result(record, check)
    return result is not None and result.passes


def _find_result(record: NodeRecord, check: Check) -> CheckResult | None:
    return next((result for result in record.checks if result.check == check), None)


# --- links ----------------------------------------------------------------------------------------------------------
def _blame_links(reports: Reports, unfit_ids: Collection[int]) -> dict[int, Verdict]:
    """Blame as few nodes as explain all broken links. Each step takes the one with the most that can have a witness.

    Results arrive at different times, and the first must not decide. So links count whose failure is not yet lasting,
    and a witness that has not reported yet is waited for.
    """
    serving_ids = {record.node_id for record in reports.list_serving()}
    links = [link for link in reports.list_links() if serving_ids.issuperset(link.ends)]
    unfit: dict[int, Verdict] = {}
    while lasting := [link for link in links if link.result.is_lasting]:
        suspect_ids = {node_id for link in lasting for node_id in link.ends}
        suspects = [_examine(reports, node_id, links, unfit.keys()) for node_id in suspect_ids]
        culprit = min(suspects, key=_rank_for_blame)
        if culprit.is_proven or culprit.node_id not in unfit_ids:
            kept_because = "" if culprit.is_proven else NO_WITNESS
            unfit[culprit.node_id] = _describe_links(reports, culprit.node_id, culprit.links, kept_because)
        links = [link for link in links if culprit.node_id not in link.ends]
    return unfit


class _Suspect(NamedTuple):
    """A node at one end of broken links."""

    node_id: int
    role: str
    links: list[_Link]
    unit_count: int
    """The number of units at their other ends."""
    is_excused: bool
    """Every witness fails in its place too."""
    is_proven: bool
    """A witness passes where it fails."""


def _examine(reports: Reports, node_id: int, links: Sequence[_Link], blamed_ids: Collection[int]) -> _Suspect:
    own_links = [link for link in links if node_id in link.ends]
    testimony = _list_testimony(reports, node_id, [link for link in links if link.result.is_lasting], blamed_ids)
    return _Suspect(
        node_id,
        reports.records[node_id].role,
        own_links,
        unit_count=len({reports.records[link.other_end(node_id)].unit for link in own_links}),
        is_excused=all(result is not None and not result.passes for _, result in testimony),
        is_proven=any(link.result.is_failing and result and result.passes for link, result in testimony),
    )


def _rank_for_blame(suspect: _Suspect) -> tuple[bool, int, int, int]:
    return suspect.is_excused, -suspect.unit_count, _BLAME_ORDER.index(suspect.role), suspect.node_id


def _list_testimony(
    reports: Reports, node_id: int, links: Sequence[_Link], blamed_ids: Collection[int]
) -> list[tuple[_Link, CheckResult | None]]:
    """Return each of the node's links with the result, if there is one, of each witness in the node's place."""
    testimony = []
    for witness in _list_witnesses(reports, reports.records[node_id], blamed_ids):
        for link in links:
            if link.caller_id == node_id:
                testimony.append((link, _find_result(witness, link.result.check)))
            elif link.result.peer_id == node_id:
                testimony.append((link, _find_result(reports.records[link.caller_id], Check(PEER, witness.node_id))))
    return testimony


def _describe_links(reports: Reports, node_id: int, links: Sequence[_Link], kept_because: str) -> Verdict:
    callee_ids = [link.result.peer_id for link in links if link.caller_id == node_id]
    caller_ids = [link.caller_id for link in links if link.caller_id != node_id]
    causes = []
    if callee_ids:
        causes.append(f"it cannot reach {_name_nodes(reports, callee_ids)}")
    if caller_ids:
        causes.append(f"{_name_nodes(reports, caller_ids)} cannot reach it")
    first = min((link.result for link in links), key=lambda result: result.since_ms)
    return Verdict(
        node_id=node_id,
        role=reports.records[node_id].role,
        kind=PEER,
        cause=f"{'; '.join(causes)} ({first.error})",
        since_ms=first.since_ms,
        kept_because=kept_because,
    )


def _name_nodes(reports: Reports, node_ids: Sequence[int]) -> str:
    names = ", ".join(f"{reports.records[node_id].role} {node_id}" for node_id in node_ids[:NAMED_PEERS_MAX])
    unnamed_count = len(node_ids) - NAMED_PEERS_MAX
    return f"{names} and {unnamed_count} more" if unnamed_count > 0 else names
