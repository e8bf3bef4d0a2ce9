"""Protobuf encoding of the part of etcd's v3 gRPC API that `meta.etcd` uses (KV, Watch, Lease, Auth).

Messages are encoded and decoded with `base.protobuf`. Each docstring lists the field numbers that it uses.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from elanus.base.protobuf import Fields, chunk, content, contents, fields, integer, number
from elanus.meta.store import Compare, Delete, Field, Item, KeyChange, Operation, Put, WatchBatch

RANGE: Final = "/etcdserverpb.KV/Range"
TXN: Final = "/etcdserverpb.KV/Txn"
WATCH: Final = "/etcdserverpb.Watch/Watch"
LEASE_GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
LEASE_REVOKE: Final = "/etcdserverpb.Lease/LeaseRevoke"
LEASE_KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"

_TARGETS: Final = {Field.CREATE_REVISION: (1, 5), Field.MOD_REVISION: (2, 6), Field.VALUE: (3, 7)}
"""For each compare target: its enum value and the field number of its operand."""


def revision_of(message: Fields) -> int:
    """Return the store revision: field 3 of the reply's header (field 1)."""
    return number(fields(content(message, 1)), 3)


def range_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with `prefix`, which must not consist only of 0xff bytes."""
    retained = prefix.rstrip(b"\xff")
    return retained[:-1] + bytes([retained[-1] + 1])


# --- key space ------------------------------------------------------------------------------------------------------
class KeySpace(NamedTuple):
    """The namespace of a store's keys in etcd. `root` ends in '/'."""

    root: bytes

    def full(self, key: str) -> bytes:
        """Return the key with the namespace prefix."""
        return self.root + key.encode()

    def item(self, key_value: bytes) -> Item:
        """Decode a KeyValue: key 1, create_revision 2, mod_revision 3, value 5, lease 6."""
        message = fields(key_value)
        key = content(message, 1)[len(self.root) :].decode()
        return Item(key, content(message, 5), number(message, 2), number(message, 3), number(message, 6))

    # --- requests ---------------------------------------------------------------------------------------------------
    def compare(self, condition: Compare) -> bytes:
        """Encode a Compare: result 1 (0: equal), target 2, key 3, operand."""
        target, operand = _TARGETS[condition.field]
        value = condition.operand
        last = integer(operand, value) if isinstance(value, int) else chunk(operand, value)
        return integer(1, 0) + integer(2, target) + chunk(3, self.full(condition.key)) + last

    def operation(self, operation: Operation) -> bytes:
        """Encode a RequestOp: put 2 (key 1, value 2, lease 3) or delete 3 (key 1)."""
        match operation:
            case Put(key, value, lease):
                return chunk(2, chunk(1, self.full(key)) + chunk(2, value) + integer(3, lease))
            case Delete(key):
                return chunk(3, chunk(1, self.full(key)))


def transaction(compares: Iterable[bytes], success: Iterable[bytes], failure: Iterable[bytes] = ()) -> bytes:
    """Encode a TxnRequest: compare 1, success 2, failure 3."""
    parts = [*(chunk(1, one) for one in compares), *(chunk(2, one) for one in success)]
    return b"".join([*parts, *(chunk(3, one) for one in failure)])


def range_request(key: bytes, end: bytes = b"", limit: int = 0, revision: int = 0) -> bytes:
    """Encode a linearizable RangeRequest: key 1, range_end 2, limit 3, revision 4.

    Without `end` it reads one key. The field is then omitted, because etcd reads a present but empty end as "all keys
    from here on".
    """
    return chunk(1, key) + (chunk(2, end) if end else b"") + integer(3, limit) + integer(4, revision)


def watch_request(prefix: bytes, start_revision: int) -> bytes:
    """Encode a WatchRequest: create 1 (key 1, range_end 2, start_revision 3, progress_notify 4)."""
    create = chunk(1, prefix) + chunk(2, range_end(prefix)) + integer(3, start_revision) + integer(4, 1)
    return chunk(1, create)


# --- replies --------------------------------------------------------------------------------------------------------
class RangeReply(NamedTuple):
    """One page of items."""

    items: list[Item]
    revision: int
    more: bool


def decode_range(space: KeySpace, data: bytes) -> RangeReply:
    """Decode a RangeResponse: header 1, kvs 2, more 3."""
    message = fields(data)
    return RangeReply([space.item(one) for one in contents(message, 2)], revision_of(message), number(message, 3) == 1)


class TransactionReply(NamedTuple):
    """Outcome of a transaction, and the items read by the first operation of the branch taken, if it was a range."""

    succeeded: bool
    revision: int
    read: list[Item]


def decode_transaction(space: KeySpace, data: bytes) -> TransactionReply:
    """Decode a TxnResponse: header 1, succeeded 2, responses 3 (range 1: kvs 2)."""
    message = fields(data)
    first = fields(next(contents(message, 3), b""))
    read = [space.item(one) for one in contents(fields(content(first, 1)), 2)]
    return TransactionReply(number(message, 2) == 1, revision_of(message), read)


class WatchReply(NamedTuple):
    """A watch message: changes, a progress notification up to `revision`, or the end of the stream."""

    batches: Sequence[WatchBatch]
    revision: int
    created: bool
    ended: bool
    compacted_below: int
    reason: str


def decode_watch(space: KeySpace, data: bytes) -> WatchReply:
    """Decode a WatchResponse: header 1, created 3, canceled 4, compact_revision 5, cancel_reason 6, events 11."""
    message = fields(data)
    grouped: dict[int, list[KeyChange]] = {}
    for one in contents(message, 11):
        event = fields(one)  # Event: type 1 (1: delete), kv 2
        item = space.item(content(event, 2))
        change = KeyChange(item.key, None if number(event, 1) == 1 else item)
        grouped.setdefault(item.mod_revision, []).append(change)
    batches = [WatchBatch(revision, tuple(events)) for revision, events in grouped.items()]
    created, ended = number(message, 3) == 1, number(message, 4) == 1
    reason = content(message, 6).decode(errors="replace")
    return WatchReply(batches, revision_of(message), created, ended, number(message, 5), reason)


def decode_lease(data: bytes) -> tuple[int, int]:
    """Return (id, remaining seconds) from a LeaseGrantResponse or LeaseKeepAliveResponse: ID 2, TTL 3."""
    message = fields(data)
    return number(message, 2), number(message, 3)


def authenticate_request(user: str, password: str) -> bytes:
    """Encode an AuthenticateRequest: name 1, password 2."""
    return chunk(1, user.encode()) + chunk(2, password.encode())


def decode_token(data: bytes) -> str:
    """Decode an AuthenticateResponse: token 2."""
    return content(fields(data), 2).decode()
