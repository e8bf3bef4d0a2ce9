"""The proxy: the role that clients talk to.

It has no durable state. It validates requests, converts rows to columns, routes them to shards by primary key, sends
reads to every shard's delegator and merges the results. Everything it holds in memory (collections, id blocks, search
plans) is a cache that can be dropped at any time. Any number of proxies can serve the same collections.

Invariants:

- Nothing is sent to a shard until the whole request is validated, so a rejected request changes nothing.
- A write is resent only after a reply that proves it was not timestamped; otherwise the client is told that the outcome
  is unknown.
- Each record of an upsert goes to one shard: that of the key it replaces.
- Unsupported requests are rejected; options that affect results are never ignored.
"""
