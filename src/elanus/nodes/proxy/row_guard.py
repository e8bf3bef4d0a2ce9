"""What one principal may do with a protected collection, in the form in which a request applies it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from elanus.expr.row_policies import first_denied_row
from elanus.model.columns import Batch, Rows
from elanus.model.reads import ShardRead
from elanus.model.row_policies import RowAccessDeniedError, RowAction
from elanus.model.schema import CollectionSchema
from elanus.nodes.protocols.contracts import ShardRoute


class RowGuard(NamedTuple):
    """One principal's conditions for one action, each an encoded `RowCondition`.

    `visible`: the stored rows that the action reads or replaces. `foreign`: all other rows. `writable`: the rows that
    it may write. The last two are empty if the request skips the policies. `partition_ids` are the partitions that
    can hold visible rows (None: all), and `pins_partition_key` says that these rows have a single partition key.
    """

    action: RowAction
    visible: bytes
    foreign: bytes = b""
    writable: bytes = b""
    partition_ids: tuple[int, ...] | None = None
    pins_partition_key: bool = False

    @property
    def restricts(self) -> bool:
        """Whether the policies apply, rather than being skipped."""
        return bool(self.foreign)

    def restrict(self, read: ShardRead) -> ShardRead:
        """Return the read of only the visible rows."""
        partition_ids, named = self.partition_ids, read.partition_ids
        if partition_ids is None:
            partition_ids = named
        elif named is not None:
            partition_ids = tuple([one for one in named if one in partition_ids]) or named[:1]
        return replace(read, policy=self.visible, partition_ids=partition_ids)

    def check_rows(self, batch: Batch, schema: CollectionSchema, positions: Rows | None = None) -> None:
        """Raise RowAccessDeniedError unless every row may be written. `positions` are the rows' in the request."""
        row = first_denied_row(batch, self.writable, schema) if self.writable else None
        if row is not None:
            position = row if positions is None else positions[row]
            raise RowAccessDeniedError(self.action, f" check expression at row {position}")


class GuardedRoute(ShardRoute, frozen=True, kw_only=True):
    """A shard as one request may see it. `read_of_shard` restricts every read that is sent there."""

    guard: RowGuard


def guarded_routes(shards: Iterable[ShardRoute], guard: RowGuard) -> tuple[ShardRoute, ...]:
    """Return the routes with this guard."""
    return tuple(GuardedRoute(one.vchannel, one.pchannel, one.node_id, one.followers, guard=guard) for one in shards)
