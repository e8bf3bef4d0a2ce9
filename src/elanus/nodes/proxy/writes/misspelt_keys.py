"""Refuses a delete or update that a misspelt dynamic key would widen, as in `stauts != "keep"`.

It is refused if some row matches only because it lacks a key that no row has. Only rows that the caller may read or
change are searched for the key, so a refusal reveals nothing about others. Rows of released partitions are not.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from elanus.base.errors import abbreviate
from elanus.base.runtime.offload import run_or_offload
from elanus.base.runtime.tasks import take_turns
from elanus.expr.binding.bound_tree import Filter
from elanus.expr.filters import parsing_us
from elanus.expr.missing_keys import build_presence_filter, disable_conditions, list_untested_keys, spell_key
from elanus.model.errors import BadParameterError
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.requests import DeleteRequest
from elanus.model.row_edits import EditRequest
from elanus.model.row_policies import RowAccessDeniedError, RowAction
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.reads.filters import checked_filter
from elanus.nodes.proxy.writes.complete_reads import CompleteReader


async def check_dynamic_keys(
    reader: CompleteReader, request: DeleteRequest | EditRequest, entry: AdmittedEntry, bound: Filter, scope: int
) -> None:
    """Raise BadParameterError if the request's filter, `bound`, is so widened in the partition `scope` (0: all)."""
    if entry.dynamic is None or entry.dynamic.field_id not in bound.field_ids:
        return
    cost_us = parsing_us(request.filter, None)
    keys = await run_or_offload(reader.compute, cost_us, list_untested_keys, bound, entry.dynamic.field_id)
    if not keys:
        return
    check = _KeyCheck(reader, request, (scope,) if scope else None)
    entry.require_partitions(check.partition_ids, check.action)
    absent = await check.list_absent(keys, entry)
    if absent and entry.guard is not None and entry.guard.restricts and entry.guard.action is not RowAction.QUERY:
        with suppress(RowAccessDeniedError):  # The caller may read no row.
            absent = await reader.routes.with_entry(
                request, partial(check.list_absent, absent), row_action=RowAction.QUERY
            )
    if absent and await check.is_widened(entry, absent):
        name = abbreviate(absent[0] if absent[0].isidentifier() and absent[0].isascii() else spell_key(absent[0]))
        raise BadParameterError(
            f"no row has the dynamic key {name}, and the {check.action} would match rows only because they lack it, "
            f"so nothing was changed: correct the name, or select such rows explicitly, as in `{name} is null or …`"
        )


class _KeyCheck:
    """The reads of one check. The request changes rows in `partition_ids` (None: all)."""

    def __init__(
        self, reader: CompleteReader, request: DeleteRequest | EditRequest, partition_ids: tuple[int, ...] | None
    ) -> None:
        self._reader = reader
        self._request = request
        self.partition_ids = partition_ids
        self.action = "delete" if isinstance(request, DeleteRequest) else "update"

    async def list_absent(self, keys: Sequence[str], entry: AdmittedEntry) -> list[str]:
        """Return the keys that none of the entry's rows has."""
        read = ShardRead(
            vchannel="", level=ConsistencyLevel.STRONG, partition_ids=entry.readable_partition_ids, limit=1
        )
        absent = []
        async for key in take_turns(keys):
            probe = replace(read, filter=build_presence_filter(key))
            if not any(part.row_count for part in await self._reader.query(self._request, entry, probe, self.action)):
                absent.append(key)
        return absent

    async def is_widened(self, entry: AdmittedEntry, absent: Sequence[str]) -> bool:
        """Return whether fewer rows match without the conditions on the `absent` keys."""
        assert entry.dynamic is not None
        request, dynamic_id = self._request, entry.dynamic.field_id
        bind = partial(checked_filter, entry, templates=request.templates)
        whole = await self._reader.compute.run(disable_conditions, request.filter, (), dynamic_id, bind)
        narrowed = await self._reader.compute.run(disable_conditions, request.filter, set(absent), dynamic_id, bind)
        for shard in range(len(entry.shards)):
            matches = await self._count(entry, shard, whole, 0)
            if matches.row_count > (await self._count(entry, shard, narrowed, matches.read_timestamp)).row_count:
                return True
        return False

    async def _count(self, entry: AdmittedEntry, shard: int, filter: str, timestamp: int) -> QueryResult:
        read = ShardRead(
            vchannel="",
            level=ConsistencyLevel.STRONG,
            at_timestamp=timestamp,
            partition_ids=self.partition_ids,
            filter=filter,
            templates=self._request.templates,
            count_only=True,
            is_repeatable=True,
        )
        (counted,) = await self._reader.query(self._request, entry, read, self.action, lambda one: [one.shards[shard]])
        return counted
