"""Conditions that degrade a server: it is ready, but some collections or operations are not served."""

from __future__ import annotations

from enum import StrEnum

import msgspec


class ConditionKind(StrEnum):
    """The kind of a degraded condition."""

    LOADING = "loading"
    QUARANTINED = "quarantined"
    WRITES_REFUSED = "writes_refused"
    TORN_WRITE = "torn_write"


class Condition(msgspec.Struct, frozen=True):
    """One reason why a server is degraded.

    `collection_id` is 0 if the condition concerns the whole server. `collection` is `database.name`, or empty if the
    reporting node does not know the name.
    """

    kind: ConditionKind
    reason: str
    collection_id: int = 0
    collection: str = ""

    def line(self, *, with_name: bool = True) -> str:
        """Return one line for operators. Without `with_name`, the collection is identified by its id."""
        name = (self.collection if with_name else "") or self.collection_id
        subject = f"collection {name}: " if self.collection_id else ""
        return f"{self.kind.replace('_', ' ')}: {subject}{self.reason}"
