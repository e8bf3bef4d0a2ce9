"""The calls that the proxy only validates, and then passes to the coordinator's call of the same name.

A call that is in neither this table nor a service of the proxy is not served: `facade.attach_calls` rejects it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from elanus.access.row_policies import check_tags
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.ddl.imports import check_import
from elanus.nodes.proxy.ddl.names import (
    check_alias,
    check_collection,
    check_collection_name,
    check_resource_group_name,
    resolve_database,
)
from elanus.nodes.proxy.ddl.snapshots import check_new_snapshot, check_pin, check_snapshot

Step = Callable[[Any], Any]
"""Raises if the request is invalid. Returns None, or the request to continue with."""

_check_optional_collection: Final = partial(check_collection, names_one=False)
_ON_COLLECTION: Final = (check_collection, resolve_database)


def _check_alias(request: Any) -> None:
    check_alias(request.alias)


def _check_new_name(request: Any) -> None:
    check_collection_name(request.new_name)


FORWARDED: Final[Mapping[str, tuple[Step, ...]]] = {
    "policy": (),
    "list_databases": (),
    "stored_sizes": (),
    "list_collections": (resolve_database,),
    "truncate_collection": _ON_COLLECTION,
    "describe_index": _ON_COLLECTION,
    "drop_index": _ON_COLLECTION,
    "segment_list": _ON_COLLECTION,
    "compact": _ON_COLLECTION,
    "compaction_state": (),
    "compaction_tasks": _ON_COLLECTION,
    "erase": _ON_COLLECTION,
    "erasure_state": _ON_COLLECTION,
    "list_jobs": (),
    "cancel_job": (),
    "list_leases": _ON_COLLECTION,
    "end_lease": _ON_COLLECTION,
    "begin_import": (check_import,),
    "import_jobs": (_check_optional_collection,),
    "commit_import": (),
    "abort_import": (),
    # Row-level security
    "put_row_policy": _ON_COLLECTION,
    "drop_row_policy": _ON_COLLECTION,
    "list_row_policies": _ON_COLLECTION,
    "set_principal_tags": (lambda request: check_tags(request.tags), *_ON_COLLECTION),
    "delete_principal_tags": _ON_COLLECTION,
    "principal_tags": _ON_COLLECTION,
    "list_principals": _ON_COLLECTION,
    # Aliases
    "create_alias": (check_collection, _check_alias, resolve_database),
    "alter_alias": (check_collection, _check_alias, resolve_database),
    "drop_alias": (_check_optional_collection, _check_alias, resolve_database),
    "describe_alias": (_check_optional_collection, _check_alias, resolve_database),
    "list_aliases": (_check_optional_collection, resolve_database),
    # Resource groups
    "create_resource_group": (lambda request: check_resource_group_name(request.name),),
    "update_resource_groups": (),
    "drop_resource_group": (),
    "list_resource_groups": (),
    "transfer_nodes": (),
    "transfer_replicas": (check_collection,),
    "move_segments": (check_collection,),
    "replicas": (check_collection,),
    # Snapshots
    "create_snapshot": (check_snapshot, check_new_snapshot),
    "drop_snapshot": (check_snapshot,),
    "list_snapshots": (),
    "list_history": (),
    "pin_snapshot": (check_snapshot, check_pin),
    "unpin_snapshot": (),
    "restore_snapshot": (check_snapshot, _check_new_name),
    "export_snapshot": (check_snapshot,),
    "snapshot_export": (),
    "restore_external_snapshot": (_check_new_name,),
    "snapshot_restores": (),
}


def forward(coordinator: Coordinator, name: str) -> Callable[..., Awaitable[Any]]:
    """Return the proxy's implementation of the forwarded call `name`."""
    steps = FORWARDED[name]

    async def pass_on(*args: Any, **keywords: Any) -> Any:
        return await getattr(coordinator, name)(*args, **keywords)

    async def validate(request: Any) -> Any:
        for step in steps:
            request = step(request) or request
        return await pass_on(request)

    return validate if steps else pass_on
