"""Coordinator handlers for row-level security.

Policies are part of the collection's record, and each principal's tags are a record of their own. Proxies cache both
under one version for the whole store. A change commits, then raises that version, and returns once every proxy has
evicted the old state or its lease has expired (`enforcement.policy_propagation`). A call that changes nothing does so
too, because it may be the retry of one that committed but did not finish waiting.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import msgspec

from elanus.access.row_policies import check_name, check_policy, check_tags, with_policy
from elanus.expr.row_policies import parse_expression
from elanus.meta.catalog import create_or_replace, fetch, fetch_all, remove
from elanus.meta.records import Collection, PrincipalTags, principal_key, principals_prefix
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.properties import ROW_SECURITY_FORCED_PROPERTY, ROW_SECURITY_PROPERTY, is_enabled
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
from elanus.model.schema import CollectionSchema
from elanus.nodes.coordinator.api.base import Service, confirmed, uninterrupted
from elanus.nodes.coordinator.enforcement.policy_propagation import PolicyPropagator
from elanus.nodes.coordinator.enforcement.row_security import principal_tags_of
from elanus.nodes.coordinator.leader import Leader


@dataclass(slots=True)
class _Leases:
    """One leader's version of the policies and tags, and the proxies that rely on it. Versions are allocated ids."""

    leader: Leader
    version: int
    propagator: PolicyPropagator


class RowPolicies(Service):
    """Stores row policies and tags, and propagates their changes to the proxies."""

    _known: _Leases | None = None

    async def _leases(self) -> _Leases:
        leader = self.leader
        if self._known is None or self._known.leader is not leader:
            version = (await leader.ids.allocate(1)).first
            if leader is not self.leader:
                return await self._leases()
            if self._known is None or self._known.leader is not leader:
                self._known = _Leases(leader, version, PolicyPropagator(leader.context.runtime, leader.peers))
        return self._known

    # --- for proxies ------------------------------------------------------------------------------------------------

    @confirmed
    async def renew_row_lease(self, node_id: int, known_version: int) -> int:
        leases = await self._leases()
        leases.propagator.record_refresh(node_id, known_version)
        return leases.version

    @confirmed
    async def row_access(self, collection_id: int, principal: str) -> RowAccess:
        version = (await self._leases()).version  # before the state, which is therefore at least as new
        tags = await principal_tags_of(self.leader, collection_id, principal)
        record = self.leader.catalog.collection(CollectionRequest(collection_id=collection_id)).record
        return RowAccess(
            version=version,
            is_enabled=record.schema.is_protected,
            is_forced=is_enabled(record.properties, ROW_SECURITY_FORCED_PROPERTY),
            policies=record.row_policies,
            tags=tags,
        )

    # --- reading ----------------------------------------------------------------------------------------------------
    @confirmed
    async def list_row_policies(self, request: CollectionRequest) -> tuple[RowPolicy, ...]:
        return self.leader.catalog.collection(request).record.row_policies

    @confirmed
    async def principal_tags(self, request: PrincipalRequest) -> Tags:
        check_name("principal_name", request.principal)
        collection_id = self.leader.catalog.collection(request).record.collection_id
        return await principal_tags_of(self.leader, collection_id, request.principal)

    @confirmed
    async def list_principals(self, request: CollectionRequest) -> tuple[str, ...]:
        prefix = principals_prefix(self.leader.catalog.collection(request).record.collection_id)
        return tuple(one.record.name for one in await fetch_all(self.leader.context.meta, PrincipalTags, prefix))

    # --- changing ---------------------------------------------------------------------------------------------------
    @asynccontextmanager
    async def changing(self, request: CollectionRequest, principal: str = "") -> AsyncIterator[Collection]:
        """Hold the DDL lock for a change of the policies or of one principal's tags, then propagate it."""
        async with self.ddl.exclusive():
            leases = await self._leases()
            leader = leases.leader
            record = leader.catalog.collection(request).record
            collection_id, previous = record.collection_id, leases.version
            version = (await leader.ids.allocate(1)).first
            try:
                yield record
            finally:  # A change that fails late has committed. Proxies learn of it when they renew their leases.
                leases.version = version
            is_protected = leader.catalog.collections[collection_id].record.schema.is_protected
        await leases.propagator.send(
            version, lambda proxy: proxy.forget_row_access(previous, version, collection_id, principal)
        )
        if is_protected:  # Otherwise the old state can only be stricter than the new one.
            await leases.propagator.wait_for_leases(version)

    @uninterrupted
    async def put_row_policy(self, request: PutRowPolicyRequest) -> None:
        check_policy(request)
        async with self.changing(request) as record:
            policy = RowPolicy(
                name=request.name,
                actions=tuple(dict.fromkeys(request.actions)),
                using=parse_expression(request.using, record.schema) if request.using.strip() else None,
                check=parse_expression(request.check, record.schema) if request.check.strip() else None,
                is_restrictive=request.is_restrictive,
                description=request.description,
                created_ms=self.leader.context.runtime.clock.now_ms(),
            )
            if not request.replaces:
                _check_protection_is_chosen(record)
            await self._store(record, with_policy(record.row_policies, policy, replaces=request.replaces))

    @uninterrupted
    async def drop_row_policy(self, request: RowPolicyRequest) -> None:
        check_name("policy_name", request.name)
        async with self.changing(request) as record:
            await self._store(record, tuple(one for one in record.row_policies if one.name != request.name))

    async def _store(self, record: Collection, policies: tuple[RowPolicy, ...]) -> None:
        await self.ddl.replace(
            record.collection_id, is_addition=True, row_policies=policies, updated_timestamp=record.updated_timestamp
        )

    @uninterrupted
    async def set_principal_tags(self, request: SetTagsRequest) -> None:
        if not request.tags:
            raise BadParameterError("tags must not be empty")
        await self._change_tags(request, lambda old: old | request.tags)

    @uninterrupted
    async def delete_principal_tags(self, request: DeleteTagsRequest) -> None:
        keys = set(request.keys)
        await self._change_tags(request, lambda old: {key: old[key] for key in old if keys and key not in keys})

    async def _change_tags(self, request: PrincipalRequest, change: Callable[[Tags], Tags]) -> None:
        name = request.principal
        check_name("principal_name", name)
        async with self.changing(request, name) as record:
            collection_id = record.collection_id
            stored = await fetch(self.leader.context.meta, PrincipalTags, principal_key(collection_id, name))
            tags = change({} if stored is None else stored.record.tags)
            check_tags(tags)
            if tags:
                new = PrincipalTags(collection_id=collection_id, name=name, tags=tags)
                await self.ddl.commit(create_or_replace(stored, new), collection_id)
            elif stored is not None:
                await self.ddl.commit(remove(stored), collection_id)
            else:
                await self.leader.confirm()


def _check_protection_is_chosen(record: Collection) -> None:
    """Raise RequestError if a new policy would protect nothing, and the collection does not say that this is meant."""
    if not record.schema.is_protected and record.properties.get(ROW_SECURITY_PROPERTY, "").lower() != "false":
        raise RequestError(
            f"a row policy would protect nothing, because {record.name} does not have the property "
            f"{ROW_SECURITY_PROPERTY}: set it to true first, or to false to prepare policies that do not apply yet"
        )


def with_protection(schema: CollectionSchema, properties: dict[str, str]) -> CollectionSchema:
    """Return the schema for a collection with these properties. Raises RequestError if they cannot be honoured."""
    is_protected = is_enabled(properties, ROW_SECURITY_PROPERTY)
    if not is_protected and is_enabled(properties, ROW_SECURITY_FORCED_PROPERTY):
        raise BadParameterError(f"{ROW_SECURITY_FORCED_PROPERTY}=true requires {ROW_SECURITY_PROPERTY}=true")
    return msgspec.structs.replace(schema, is_protected=is_protected)


def check_policy_fields(record: Collection, schema: CollectionSchema) -> None:
    """Raise RequestError if the new schema lacks a field that a policy of the collection uses."""
    for field in record.schema.fields:
        users = [one.name for one in record.row_policies if field.field_id in one.field_ids]
        if users and schema.field_by_id(field.field_id) is None:
            raise RequestError(f"field {field.name} is used by the row policy {users[0]}: drop or update that first")
