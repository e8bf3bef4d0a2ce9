"""Storage of the RBAC policy: a single meta store record, created by the first change.

The record is compressed, because there may be a grant for every collection and grants are very similar. The 1 MiB value
limit holds a few hundred thousand.
"""

from __future__ import annotations

import zlib
from functools import lru_cache
from typing import NamedTuple

import msgspec

from elanus.access.policy import FIRST_POLICY, Policy
from elanus.base.errors import CorruptedError
from elanus.base.limits import META_VALUE_BYTES_MAX
from elanus.meta.catalog import StoredRecord, create_or_replace, fetch
from elanus.meta.records import ACCESS, AccessRecord
from elanus.meta.store import MetaStore, Transaction


class StoredPolicy(NamedTuple):
    """The RBAC policy and the record that it was read from."""

    policy: Policy
    stored: StoredRecord[AccessRecord] | None

    @property
    def is_half_full(self) -> bool:
        """Whether the record takes half of what the meta store allows."""
        return self.stored is not None and 2 * len(self.stored.record.packed) >= META_VALUE_BYTES_MAX

    def changed(self, new: Policy) -> Transaction:
        """Return the compare-and-set transaction that stores `new`; it is empty if nothing changes."""
        if new == self.policy:
            return Transaction()
        numbered = msgspec.structs.replace(new, version=self.policy.version + 1)
        return create_or_replace(self.stored, AccessRecord(packed=_encode_policy(numbered)))


async def fetch_policy(store: MetaStore) -> StoredPolicy:
    """Read the current policy. Linearizable."""
    stored = await fetch(store, AccessRecord, ACCESS)
    return StoredPolicy(FIRST_POLICY if stored is None else decode_policy(stored.record.packed), stored)


def _encode_policy(policy: Policy) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(policy), level=1)


@lru_cache(maxsize=2)
def decode_policy(data: bytes) -> Policy:
    """Decode a stored policy and cache the result. Raises CorruptedError if it is malformed."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(data), type=Policy)
    except (zlib.error, msgspec.MsgspecError) as error:
        raise CorruptedError(f"meta key {ACCESS}: {error}") from error
