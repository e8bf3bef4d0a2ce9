"""Limits on the number of users, roles, databases, collections and partitions.

Refusals keep Milvus's text, which clients match on, and name the setting that raises the limit. Only additions are
checked: a store that holds more than its limits allow keeps working.
"""

from __future__ import annotations

import msgspec

from elanus.access.policy import Policy
from elanus.base.limits import (
    COLLECTION_COUNT_MAX,
    DATABASE_COUNT_MAX,
    PARTITION_COUNT_MAX,
    ROLE_COUNT_MAX,
    USER_COUNT_MAX,
)
from elanus.model.errors import BadParameterError, CollectionLimitError, DatabaseLimitError, RequestError


class CountLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The `quotas` settings of the same names. Each check takes the count as it would be after the addition."""

    user_count_max: int = USER_COUNT_MAX
    role_count_max: int = ROLE_COUNT_MAX
    database_count_max: int = DATABASE_COUNT_MAX
    collection_count_max: int = COLLECTION_COUNT_MAX
    partition_count_max: int = PARTITION_COUNT_MAX

    def check_policy(self, old: Policy, new: Policy) -> None:
        """Raise RequestError if the change adds users or roles beyond their limit."""
        for verb, kind, before, after, limit in (
            ("add", "user", old.users, new.users, self.user_count_max),
            ("create", "role", old.roles, new.roles, self.role_count_max),
        ):
            if len(after) > max(limit, len(before)):
                raise RequestError(
                    f"unable to {verb} {kind} because the number of {kind}s has reached the limit of {limit}; "
                    f"{_advice(kind)}"
                )

    def check_databases(self, count: int) -> None:
        """Raise DatabaseLimitError if `count` exceeds the limit."""
        if count > self.database_count_max:
            raise DatabaseLimitError(self.database_count_max, prefix=_advice("database"))

    def check_collections(self, count: int) -> None:
        """Raise CollectionLimitError if `count` exceeds the limit of one database."""
        if count > self.collection_count_max:
            raise CollectionLimitError(self.collection_count_max, prefix=_advice("collection"))

    def check_partitions(self, count: int, reported: int) -> None:
        """Raise BadParameterError, whose text quotes `reported`, if `count` exceeds the limit of one collection."""
        if count > self.partition_count_max:
            raise BadParameterError(
                f"partition number ({reported}) exceeds max configuration ({self.partition_count_max}); "
                f"{_advice('partition')}"
            )


def _advice(kind: str) -> str:
    return f"raise the setting quotas.{kind}_count_max to allow more"
