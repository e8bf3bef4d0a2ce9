"""The synchronous call by which a proxy runs a small read on a streaming node in its own process."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import msgspec

from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.search.plan.bound import Location


class BoundRead(msgspec.Struct):
    """A search for one query vector, or a query by primary keys: the `argument`, of shape (1, dim) or (n,).

    Reads with an equal `key` differ in nothing but their argument and consistency; None equals no other key.
    `plan_read` returns a shard's complete read, and is called only if the shard has no plan under that key.
    `as_rows` asks for the output fields as Python values, which suits numbers and strings.
    """

    shards: Sequence[ShardRoute]
    key: Hashable
    argument: Any
    level: ConsistencyLevel
    guarantee_timestamp: int
    plan_read: Callable[[ShardRoute], ShardRead]
    as_rows: bool


class BoundResult(msgspec.Struct):
    """The result's rows in order, and the `read` that was bound, whose argument may be an earlier one.

    `fields` are a tuple for each row, or a column by field id. They are None without rows or output fields.
    """

    read: ShardRead
    found: list[Location]
    fields: Any
    read_timestamp: int
    searched_row_count: int
