"""Merges the results of segments and shards: top-k, ORDER BY, aggregates and facets."""
