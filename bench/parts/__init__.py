"""Benchmarks of single components: `make bench PART=NAME`."""
