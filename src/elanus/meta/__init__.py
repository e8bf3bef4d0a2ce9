"""The meta store, a small transactional key-value store, and the catalog of durable metadata on top of it.

`store` defines the interface. `sqlite` is the single-process implementation (built on `local` and `state`), and
`etcd` serves clusters. `records` and `catalog` define what is stored and how it changes. `manifests` commits shard
manifests.
"""
