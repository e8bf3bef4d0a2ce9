"""The REST routes behind `elanus erase`. Like a truncation, they need the privilege to drop the collection."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.model.erasure import ErasureState
from elanus.model.requests import CollectionRequest
from elanus.quotas.rates import Quota
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.route import Route
from elanus.wire.rpc_spec import internal_call, needs

_PRIVILEGE: Final = needs("DropCollection", "collection")
_ERASE: Final = internal_call(
    "Erase", _PRIVILEGE, lambda frontend, request: frontend.erase(request), quota=Quota.COLLECTION, mutates=True
)
_DESCRIBE: Final = internal_call(
    "DescribeErasure", _PRIVILEGE, lambda frontend, request: frontend.erasure_state(request)
)


class ErasureBody(b.Body, frozen=True, kw_only=True):
    """The collection whose deleted, replaced, expired and dropped rows are erased."""

    collection_name: str


def _request(caller: RestCaller, body: ErasureBody) -> CollectionRequest:
    return CollectionRequest(database=caller.database_of(body), collection=body.collection_name)


async def erase(caller: RestCaller, body: ErasureBody) -> ErasureState:
    await caller.make(_ERASE, _request(caller, body))
    return await describe_erasure(caller, body)


async def describe_erasure(caller: RestCaller, body: ErasureBody) -> ErasureState:
    state: ErasureState = await caller.make(_DESCRIBE, _request(caller, body))
    return state


ERASURE_PATHS: Final[Mapping[str, Route]] = {
    "erase": Route(ErasureBody, erase, "End a collection's history, and start to erase its dead rows.", ErasureState),
    "erase/describe": Route(ErasureBody, describe_erasure, "Report the progress of an erasure.", ErasureState),
}
