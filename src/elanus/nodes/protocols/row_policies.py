"""The calls of row-level security, mixed into the contracts of the proxy and the coordinator."""

from __future__ import annotations

from typing import Protocol

from elanus.model.requests import CollectionRequest
from elanus.model.row_policies import (
    DeleteTagsRequest,
    PrincipalRequest,
    PutRowPolicyRequest,
    RowAccess,
    RowPolicy,
    RowPolicyRequest,
    SetTagsRequest,
    Tags,
)
from elanus.nodes.protocols.call_traits import idempotent, reads


class RowPolicyCalls(Protocol):
    """Manages row policies and the tags of principals. When a change returns, no proxy uses the old state."""

    async def put_row_policy(self, request: PutRowPolicyRequest) -> None: ...
    @idempotent
    async def drop_row_policy(self, request: RowPolicyRequest) -> None: ...
    @reads
    async def list_row_policies(self, request: CollectionRequest) -> tuple[RowPolicy, ...]: ...
    async def set_principal_tags(self, request: SetTagsRequest) -> None: ...
    @idempotent
    async def delete_principal_tags(self, request: DeleteTagsRequest) -> None: ...
    @reads
    async def principal_tags(self, request: PrincipalRequest) -> Tags: ...
    @reads
    async def list_principals(self, request: CollectionRequest) -> tuple[str, ...]:
        """List the principals that have tags, sorted."""
        ...


class RowAccessSource(Protocol):
    """What a proxy needs from the coordinator to enforce row policies."""

    @reads
    async def renew_row_lease(self, node_id: int, known_version: int) -> int:
        """Return the version of all policies and tags, which rises with every change.

        The proxy may trust what it has cached under that version for `POLICY_TTL_S` from when it sent the call.
        """
        ...

    @reads
    async def row_access(self, collection_id: int, principal: str) -> RowAccess: ...
