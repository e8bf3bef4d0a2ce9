"""The streaming node: writes the WAL and is the delegator of its shards.

It owns pchannels under a term (`channel`); their shards' growing rows, recent deletes and served views (`shard`);
sealing (`flush`); and reads (`delegator`). It does not own the catalog, sealed files, or timestamps, which the
coordinator grants in windows (`timestamp_allocator`).

Invariants, each explained in the module that maintains it:

- An acknowledged write is durable in the WAL, in order, under the current term, and already visible here.
- WAL order is timestamp order, and every record has a unique timestamp (`channel`, `timestamp_allocator`).
- A view is determined by a committed manifest and a position; swapping it never loses or duplicates a row (`shard`).
- A flush commits a manifest only under this owner's term and only for data in its files; the WAL is truncated below it
  (`flush`).
- A Strong read relies on a term check made after it arrived, never on a lease (`delegator`, `replication`).
"""
