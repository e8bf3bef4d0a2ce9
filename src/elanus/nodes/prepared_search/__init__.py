"""Prepared searches and queries: a small read is planned once for each request shape. In-process roles only.

`collection.PreparedReads` is the only entry point, and the only place that caches and replaces plans. It holds a plan
per shard (`shard`), which holds a plan for the shard's segments (`segments`). The general path makes asynchronous calls
through three roles for each read; a prepared read runs the same code on the segments in one synchronous step.

A plan has one *argument*: a search's query vector, or the keys of a query whose filter is a list of primary keys.
"""
