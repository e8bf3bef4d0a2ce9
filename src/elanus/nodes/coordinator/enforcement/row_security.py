"""What DDL, imports and backups need of row-level security: stored tags and an import's condition."""

from __future__ import annotations

from elanus.access.principals import check_privileges
from elanus.access.row_policies import check_name, check_principal, condition_of, no_policy_error
from elanus.meta.catalog import fetch
from elanus.meta.records import Collection, PrincipalTags, principal_key
from elanus.model.imports import ImportRequest
from elanus.model.properties import ROW_SECURITY_FORCED_PROPERTY, is_enabled
from elanus.model.row_policies import RowAccessDeniedError, RowAction, Tags
from elanus.nodes.coordinator.leader import Leader


async def principal_tags_of(leader: Leader, collection_id: int, principal: str) -> Tags:
    """Read a principal's tags. Linearizable."""
    stored = await fetch(leader.context.meta, PrincipalTags, principal_key(collection_id, principal))
    return {} if stored is None else stored.record.tags


async def import_condition(leader: Leader, record: Collection, request: ImportRequest, *, has_own_keys: bool) -> bytes:
    """Return the encoded condition that imported rows must pass, or b"" for none. Raises if the import is denied."""
    if not record.schema.is_protected:
        return b""
    action, principal = RowAction.INSERT, request.principal
    check_privileges(request, leader.catalog.database_name(record.database_id))
    is_forced = is_enabled(record.properties, ROW_SECURITY_FORCED_PROPERTY)
    check_principal(action, principal, skips=request.skip_rls, is_forced=is_forced)
    if request.skip_rls:
        return b""
    check_name("rls_principal", principal)
    tags = await principal_tags_of(leader, record.collection_id, principal)
    condition = condition_of(record.row_policies, action, record.schema, principal, tags, writes=True)
    if condition is None:
        raise no_policy_error(action, writes=True)
    if has_own_keys:
        raise RowAccessDeniedError(
            action, ": a bulk import cannot check who owns the keys in its files, so use auto_id, insert or skip_rls"
        )
    return condition.encode()
