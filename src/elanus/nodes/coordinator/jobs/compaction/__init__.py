"""Compaction: the policies that choose merges, joins and delete resolutions, and the parts that run them."""
