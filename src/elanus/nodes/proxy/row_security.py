"""Row-level security on the proxy: caches policies and tags, and gives each request its view of a collection.

A request on a protected collection works on a copy of the collection's entry whose routes carry a `RowGuard`, so that
every read that it makes, for whatever purpose, has the principal's condition. Shards refuse reads and writes without
one. That also stops a proxy which has not yet heard that the collection is protected.

The cache is leased, as the RBAC policy is (`nodes.proxy.access`): the coordinator pushes each change, and waits out the
lease of a proxy that does not respond. So the cache is trusted only for `POLICY_TTL_S` after the last renewal, whatever
the settings say. Requests renew the lease, so a proxy that serves no protected collection holds none.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec

from elanus.access.principals import check_privileges
from elanus.access.row_policies import check_name, check_principal, condition_of, no_policy_error
from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.limits import KIB, MIB
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.profile import leave_profile
from elanus.expr.filters import named_values
from elanus.expr.row_policies import bind_condition
from elanus.model.columns import Column
from elanus.model.requests import (
    DeleteRequest,
    HybridSearchRequest,
    QueryRequest,
    RowRequest,
    SearchRequest,
)
from elanus.model.row_policies import EVERY_ROW, RowAccess, RowAction, RowCondition
from elanus.nodes.protocols.contracts import POLICY_TTL_S, Coordinator
from elanus.nodes.proxy.access import REFRESH_S
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.row_guard import RowGuard
from elanus.rows.routing import hashed_partitions, numbered_partitions

CACHED_BYTES_MAX: Final = 64 * MIB
PRINCIPAL_BYTES: Final = 4 * KIB
"""The size assumed for a cached principal, besides its policies and tags."""
_UNRESTRICTED: Final = EVERY_ROW.encode()


@dataclass(slots=True)
class _Principal:
    """One principal's access to a collection, and its `views` of the entry `base`, by action."""

    access: RowAccess
    base: CollectionEntry | None = None
    views: dict[RowAction, CollectionEntry] = field(default_factory=dict)

    def view(self, entry: CollectionEntry, request: RowRequest, action: RowAction) -> CollectionEntry:
        """Return the entry as the request may use it. Raises RowAccessDeniedError or NotPermittedError."""
        access = self.access
        if access.is_enabled:
            check_privileges(request, entry.view.description.database)
        if access.is_enabled and (request.skip_rls or not request.principal):
            check_principal(action, request.principal, skips=request.skip_rls, is_forced=access.is_forced)
        if self.base is not entry:
            self.base, self.views = entry, {}
        view = self.views.get(action)
        if view is None:
            restricts = access.is_enabled and not request.skip_rls
            guard = _guard(entry, access, request.principal, action) if restricts else RowGuard(action, _UNRESTRICTED)
            view = self.views[action] = entry.guarded(guard)
        return view


class RowSecurity:
    """Restricts collection entries to a request's principal."""

    def __init__(self, runtime: Runtime, coordinator: Coordinator) -> None:
        self._runtime = runtime
        self._now_s = runtime.clock.monotonic_s
        self._coordinator = coordinator
        self.node_id = 0
        """This proxy's. A read worker learns it only when it offers its proxy to the primary."""
        self._principals = LruCache[tuple[int, str], _Principal](bytes_max=CACHED_BYTES_MAX, budget=runtime.memory)
        """By collection id and name. The empty name stands for the requests that skip the policies."""
        self._version = 0
        self._renewed_s = -math.inf
        """When the last successful renewal was sent."""
        self._is_renewing = False

    async def restrict(self, entry: CollectionEntry, request: RowRequest, action: RowAction | None) -> CollectionEntry:
        """Return the entry of a protected collection as the request may use it. `action` defaults to the request's.

        Raises RowAccessDeniedError or NotPermittedError, or UnavailableError if the policies cannot be known.
        """
        if not self._keep_lease():
            await self._renew()
            if not self._keep_lease():
                raise UnavailableError("the coordinator responded too late to confirm the row policies: try again")
        name = "" if request.skip_rls else request.principal
        known = self._principals.get((entry.collection_id, name)) or await self._fetch(entry.collection_id, name)
        return known.view(entry, request, action_of(request) if action is None else action)

    async def _fetch(self, collection_id: int, name: str) -> _Principal:
        """Fetch a principal's access. It is not cached if a change overtook it, but this request preceded that."""
        if name:
            check_name("rls_principal", name)
        known = _Principal(await self._coordinator.row_access(collection_id, name))
        self._adopt(known.access.version)
        if known.access.version == self._version:
            size_bytes = PRINCIPAL_BYTES + 4 * len(msgspec.msgpack.encode(known.access))
            self._principals.put((collection_id, name), known, size_bytes)
        return known

    def forget(self, previous: int, version: int, collection_id: int, principal: str) -> None:
        """Evict what changed between two versions: one principal's tags, or else the collection's policies."""
        if previous != self._version:
            self._adopt(version)
            return
        self._version = version
        for key in [(collection_id, principal)] if principal else [key for key, _ in self._principals.items()]:
            if key[0] == collection_id:
                self._principals.pop(key)

    def _adopt(self, version: int) -> None:
        if version > self._version:
            self._version = version
            self._principals.clear()

    # --- the lease --------------------------------------------------------------------------------------------------
    def _keep_lease(self) -> bool:
        """Return whether the lease is valid. If it is, and due, renew it in the background."""
        age_s = self._now_s() - self._renewed_s
        if REFRESH_S < age_s <= POLICY_TTL_S and not self._is_renewing:
            self._is_renewing = True
            self._runtime.tasks.spawn(self._renew_aside(), name="renew the lease of row policies")
        return age_s <= POLICY_TTL_S

    async def _renew(self) -> None:
        requested_s = self._now_s()
        self._adopt(await self._coordinator.renew_row_lease(self.node_id, self._version))
        self._renewed_s = max(self._renewed_s, requested_s)

    async def _renew_aside(self) -> None:
        leave_profile()
        try:
            with suppress(ElanusError):  # Once the lease has expired, requests renew it themselves and get the error.
                await self._renew()
        finally:
            self._is_renewing = False


def action_of(request: RowRequest) -> RowAction:
    """Return the action of a read or delete. Inserts and upserts have one type of request, so they name theirs."""
    if isinstance(request, SearchRequest):
        params = request.params
        if "iterator" not in params and "search_iter_v2" not in params:
            return RowAction.SEARCH
        iterates = "true" in (params.get("iterator", "").lower(), params.get("search_iter_v2", "").lower())
        return RowAction.SEARCH_ITERATOR if iterates else RowAction.SEARCH
    if isinstance(request, QueryRequest):
        iterates = request.params.get("iterator", "").lower() in ("true", "1")
        return RowAction.QUERY_ITERATOR if iterates else RowAction.QUERY
    return {HybridSearchRequest: RowAction.HYBRID_SEARCH, DeleteRequest: RowAction.DELETE}[type(request)]


def _guard(entry: CollectionEntry, access: RowAccess, principal: str, action: RowAction) -> RowGuard:
    """Return the principal's guard. Raises RowAccessDeniedError if no policy applies to the action."""

    def condition(of: RowAction, *, writes: bool) -> RowCondition | None:
        return condition_of(access.policies, of, entry.schema, principal, access.tags, writes=writes)

    def required(*, writes: bool) -> RowCondition:
        if (found := condition(action, writes=writes)) is None:
            raise no_policy_error(action, writes=writes)
        return found

    # An insert may reuse only the keys of rows that an upsert could replace.
    is_insert = action is RowAction.INSERT
    using = (condition(RowAction.UPSERT, writes=False) or RowCondition()) if is_insert else required(writes=False)
    guard = RowGuard(
        action,
        visible=using.encode(),
        foreign=msgspec.structs.replace(using, is_inverted=True).encode(),
        writable=required(writes=True).encode() if is_insert or action is RowAction.UPSERT else b"",
    )
    if entry.partition_key is None:
        return guard
    keys = named_values(bind_condition(guard.visible, entry.schema).filter, entry.partition_key.field_id)
    if keys is None or not len(keys):
        return guard
    partition_ids = set(hashed_partitions(Column(keys), numbered_partitions(entry.partitions)).tolist())
    return guard._replace(partition_ids=tuple(sorted(partition_ids)), pins_partition_key=len(keys) == 1)
