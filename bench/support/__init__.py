"""Data, environments and processes that the benchmarks share."""
