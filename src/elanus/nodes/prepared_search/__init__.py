"""Prepared searches: reuse the plan when only the query vector changes. In-process roles only.

`collection.PreparedSearches` is the only entry point, and the only place that caches and replaces plans. It holds a
plan per shard (`shard`), which holds a plan for the shard's segments (`segments`). The general path makes asynchronous
calls through three roles for each search; a prepared search runs the same kernels in one synchronous step.
"""
