"""The MetaStore interface: a small, linearizable, transactional key-value store with etcd's watches and leases.

Every implementation has these invariants, which `testing.conformance.meta` checks:

- There is one global revision. It grows by exactly one with each transaction that changes anything, and only then. All
  keys that a transaction writes carry that revision. No revision is reused, even across restarts.
- `get`, `range` and `transact` are linearizable: a call that starts after another has returned sees its effect.
- A transaction is atomic, and durable when `transact` returns.
- A watcher receives every change after its revision in order, one batch per revision, or gets an error.
- A leased key is deleted in a separate transaction some time after the lease expires, at the latest when the store is
  next opened. Leases are for failure detection only; safety must never depend on when they expire.

Values are at most `META_VALUE_BYTES_MAX` long. A transaction has at most `META_TRANSACTION_OPERATIONS_MAX` compares and
as many operations, and at most one operation per key.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from enum import StrEnum
from typing import ClassVar, Final, Protocol

import msgspec

from elanus.base.errors import Action, ElanusError, check
from elanus.base.limits import KIB, META_TRANSACTION_OPERATIONS_MAX, META_VALUE_BYTES_MAX

KEY_BYTES_MAX: Final = KIB
TRANSACTION_BYTES_MAX: Final = META_VALUE_BYTES_MAX + 256 * KIB
"""Limit on the keys and values of one transaction; below etcd's request limit of 1.5 MiB."""
NO_LEASE: Final = 0


class CompactedError(ElanusError):
    """The changes after the requested revision were compacted. List again, then watch from the list's revision."""

    code = 5
    action = Action.RETRY


class LeaseGoneError(ElanusError):
    """The lease has expired or never existed. Its keys are deleted or about to be."""

    code = 5
    action = Action.FENCED


class MetaLimitError(ElanusError):
    """A key, value or transaction exceeds the store's limits. Nothing was written."""

    code = 1100
    action: ClassVar[Action] = Action.FIX_REQUEST


class Item(msgspec.Struct, frozen=True):
    """A stored key. `create_revision` is the revision of its latest creation, `mod_revision` that of its last put."""

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    lease: int = NO_LEASE


class Field(StrEnum):
    """The attribute of an item that a compare tests."""

    CREATE_REVISION = "create_revision"
    MOD_REVISION = "mod_revision"
    VALUE = "value"


class Compare(msgspec.Struct, frozen=True):
    """A condition of a transaction: the field of the key's item equals `operand`.

    Both revisions of an absent key are 0. An absent key equals no value.
    """

    key: str
    field: Field
    operand: int | bytes

    def holds(self, item: Item | None) -> bool:
        """Return whether the condition holds for the item stored under its key."""
        if self.field is Field.VALUE:
            return item is not None and item.value == self.operand
        if item is None:
            return self.operand == 0
        revision = item.create_revision if self.field is Field.CREATE_REVISION else item.mod_revision
        return revision == self.operand


def absent(key: str) -> Compare:
    """Return the condition that the key does not exist."""
    return Compare(key, Field.CREATE_REVISION, 0)


def unchanged(key: str, mod_revision: int) -> Compare:
    """Return the condition that the key was last put at `mod_revision` (0: it does not exist)."""
    return Compare(key, Field.MOD_REVISION, mod_revision)


def created_at(key: str, create_revision: int) -> Compare:
    """Return the condition that the key has existed continuously since `create_revision`."""
    return Compare(key, Field.CREATE_REVISION, create_revision)


def has_value(key: str, value: bytes) -> Compare:
    """Return the condition that the key holds exactly these bytes."""
    return Compare(key, Field.VALUE, value)


class Put(msgspec.Struct, frozen=True, tag="put"):
    """An operation that stores a value. A put without a lease detaches the key's previous lease."""

    key: str
    value: bytes
    lease: int = NO_LEASE


class Delete(msgspec.Struct, frozen=True, tag="delete"):
    """An operation that removes a key. A missing key is neither an error nor a change."""

    key: str


Operation = Put | Delete


class Transaction(msgspec.Struct, frozen=True):
    """Operations that run atomically if all compares hold. `a + b` combines the compares and operations of both."""

    compares: tuple[Compare, ...] = ()
    operations: tuple[Operation, ...] = ()

    def __add__(self, other: Transaction) -> Transaction:
        compares = self.compares + tuple(compare for compare in other.compares if compare not in self.compares)
        return Transaction(compares, self.operations + other.operations)


class TransactionResult(msgspec.Struct, frozen=True):
    """The outcome of a transaction, and the store's revision after it, which any keys that it wrote carry."""

    succeeded: bool
    revision: int


class Snapshot(msgspec.Struct, frozen=True):
    """Items sorted by key, as of `revision`. A watch from that revision misses no change."""

    items: tuple[Item, ...]
    revision: int


class KeyChange(msgspec.Struct, frozen=True):
    """A change of one key: its new item, or None if it was deleted."""

    key: str
    item: Item | None


class WatchBatch(msgspec.Struct, frozen=True):
    """All events of one transaction under the watched prefix, in the transaction's order."""

    revision: int
    events: tuple[KeyChange, ...]


class MetaStore(Protocol):
    """A transactional key-value store with the invariants listed in the module docstring.

    Any method may raise UnavailableError (nothing was written) or StorageError (the store has failed permanently).
    `transact` may also raise OutcomeUnknownError: the transaction may have committed or may still commit, so read back
    before retrying.
    """

    async def get(self, key: str) -> Item | None:
        """Return the item under a key. Linearizable."""
        ...

    async def range(self, prefix: str) -> list[Item]:
        """Return the items whose key starts with `prefix`, sorted by key, as of one revision. Linearizable."""
        ...

    async def snapshot(self, prefix: str) -> Snapshot:
        """Like `range`, but also return the revision."""
        ...

    async def transact(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        """If all compares hold, apply all operations durably. Without operations, this is a linearizable check.

        Raises LeaseGoneError if a put names an expired lease. After DiskFullError or MetaLimitError nothing was
        written.
        """
        ...

    def watch(self, prefix: str, after_revision: int) -> AsyncIterator[WatchBatch]:
        """Yield the changes after `after_revision` indefinitely, one batch per revision.

        Raises CompactedError, at the start or when the reader falls too far behind; list again then. Raises
        UnavailableError if the store is closed.
        """
        ...

    async def grant(self, ttl_s: float) -> int:
        """Return a new lease id (> 0). The lease expires `ttl_s` seconds after its last `keep_alive`."""
        ...

    async def keep_alive(self, lease: int) -> None:
        """Renew the lease. Raises LeaseGoneError if it has expired."""
        ...

    async def revoke(self, lease: int) -> None:
        """End the lease and durably delete its keys. An expired lease is not an error."""
        ...

    async def close(self) -> None:
        """Release all resources and end all leases. Idempotent."""
        ...


def validate(compares: Iterable[Compare], operations: Sequence[Operation]) -> None:
    """Raise MetaLimitError if the transaction exceeds the interface's limits."""
    compares = tuple(compares)
    if max(len(compares), len(operations)) > META_TRANSACTION_OPERATIONS_MAX:
        raise MetaLimitError(f"meta transaction too large: {len(compares)} compares and {len(operations)} operations")
    keys = [operation.key for operation in operations]
    check(len(set(keys)) == len(keys), f"a meta transaction writes a key twice: {keys}")
    for key in (*keys, *(compare.key for compare in compares)):
        if not key or len(key.encode()) > KEY_BYTES_MAX:
            raise MetaLimitError(f"a meta key must have 1 to {KEY_BYTES_MAX} bytes: {key[:64]!r}")
    sizes = [len(operation.value) for operation in operations if isinstance(operation, Put)]
    if sizes and max(sizes) > META_VALUE_BYTES_MAX:
        raise MetaLimitError(
            f"the metadata record would have {max(sizes)} bytes, at most {META_VALUE_BYTES_MAX} are stored: "
            "shorten its properties, labels or descriptions"
        )
    if sum(sizes) + sum(len(key.encode()) for key in keys) > TRANSACTION_BYTES_MAX:
        raise MetaLimitError(f"a meta transaction of {sum(sizes)} bytes exceeds the limit of {TRANSACTION_BYTES_MAX}")
