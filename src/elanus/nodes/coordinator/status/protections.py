"""Warnings about protections that a user has asked for, and that are not in effect."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from elanus.access.principals import list_confined_users
from elanus.access.privileges import ACT_AS_PRINCIPAL
from elanus.meta.access import fetch_policy
from elanus.meta.records import Collection
from elanus.model.history import format_time
from elanus.model.properties import ROW_SECURITY_PROPERTY, Level
from elanus.model.protections import list_ineffective
from elanus.model.status import StatusWarning
from elanus.nodes.cluster.protocol_version import CHECKS_PRINCIPALS
from elanus.nodes.coordinator.allocators import CLOCK_WAIT_MS_MAX
from elanus.nodes.coordinator.leader import Leader


def warn_of_protections(leader: Leader, records: Iterable[Collection]) -> Iterator[StatusWarning]:
    """Yield warnings about ineffective properties, row policies that are off, and a clock that was set back."""
    for name, stored in leader.catalog.databases.items():
        yield from _warn_of_properties(stored.record.properties, name, "")
    for record in records:
        yield from warn_of_collection(record, leader.catalog.database_name(record.database_id))
    gaps = leader.oracle.clock_gaps()
    if gaps and gaps[-1].end_ms > leader.context.runtime.clock.now_ms() + CLOCK_WAIT_MS_MAX:
        yield StatusWarning(
            kind="clock_behind",
            message=f"timestamps are ahead of the clock until {format_time(gaps[-1].end_ms)}",
            advice="Check the clock. A collection's TTL counts from that time, and no time until then can be restored.",
        )


async def warn_of_principals(leader: Leader) -> list[StatusWarning]:
    """Name the users who can name any principal only until the cluster's protocol version rises."""
    if leader.context.protocol.active >= CHECKS_PRINCIPALS:
        return []
    if not any(node.controls_access for node in leader.peers.records.values()):
        return []
    catalog = leader.catalog
    records = (catalog.collections[collection_id].record for collection_id in catalog.created_ids)
    protected = [(catalog.database_name(one.database_id), one.name) for one in records if one.schema.is_protected]
    if not protected:
        return []
    users = list_confined_users((await fetch_policy(leader.context.meta)).policy, protected)
    if not users:
        return []
    warning = StatusWarning(
        kind="principals_not_checked",
        message=f"once the upgrade is complete, these users of protected collections need {ACT_AS_PRINCIPAL} to name "
        f"another principal than themselves: {', '.join(users)}",
        advice=f"Grant {ACT_AS_PRINCIPAL} now to the roles of applications that act for others. That includes users "
        "of OIDC whose token fixes no principal, who are not listed.",
    )
    return [warning]


def warn_of_collection(record: Collection, database: str) -> Iterator[StatusWarning]:
    """Yield the warnings about one collection's protections."""
    yield from _warn_of_properties(record.properties, database, record.name)
    if record.row_policies and not record.schema.is_protected:
        yield StatusWarning(
            kind="policies_not_enforced",
            message=f"the row policies of {record.name} are not enforced: every principal sees all rows",
            advice=f"Set the collection's property {ROW_SECURITY_PROPERTY} to true, or drop the policies.",
            database=database,
            collection=record.name,
        )


def _warn_of_properties(properties: Mapping[str, str], database: str, collection: str) -> Iterator[StatusWarning]:
    owner = collection or f"the database {database}"
    for key, advice in list_ineffective(properties, Level.COLLECTION if collection else Level.DATABASE):
        yield StatusWarning(
            kind="property_ineffective",
            message=f"the property {key} of {owner} has no effect",
            advice=advice,
            database=database,
            collection=collection,
        )
