"""The REST routes behind `elanus leases`. Like an erasure, which ends leases too, they need the privilege to drop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError
from elanus.model.requests import CollectionRequest, EndLeaseRequest
from elanus.model.status import LeaseStatus
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.route import Route
from elanus.wire.rpc_spec import internal_call, needs

_PRIVILEGE: Final = needs("DropCollection", "collection")
_LIST: Final = internal_call("ListLeases", _PRIVILEGE, lambda frontend, request: frontend.list_leases(request))
_END: Final = internal_call("EndLease", _PRIVILEGE, lambda frontend, request: frontend.end_lease(request), mutates=True)


class LeasesBody(b.Body, frozen=True, kw_only=True):
    """The collection whose readers' leases are listed."""

    collection_name: str


class EndLeaseBody(b.Body, frozen=True, kw_only=True):
    """The lease to end, by the id that the list, the status or a quota's error gives."""

    collection_name: str
    lease_id: str


class LeaseList(msgspec.Struct, frozen=True):
    """A collection's leases, oldest first."""

    leases: tuple[LeaseStatus, ...]


async def list_leases(caller: RestCaller, body: LeasesBody | EndLeaseBody) -> LeaseList:
    request = CollectionRequest(database=caller.database_of(body), collection=body.collection_name)
    return LeaseList(await caller.make(_LIST, request))


async def end_lease(caller: RestCaller, body: EndLeaseBody) -> LeaseList:
    lease_id = parse_int64(body.lease_id) or 0
    request = EndLeaseRequest(database=caller.database_of(body), collection=body.collection_name, lease_id=lease_id)
    if not await caller.make(_END, request):
        raise BadParameterError(f"{body.collection_name} has no lease {body.lease_id}: list its leases again")
    return await list_leases(caller, body)


LEASE_PATHS: Final[Mapping[str, Route]] = {
    "leases/list": Route(LeasesBody, list_leases, "List the leases of a collection's long reads.", LeaseList),
    "leases/end": Route(EndLeaseBody, end_lease, "End a lease for all its readers, and list the others.", LeaseList),
}
