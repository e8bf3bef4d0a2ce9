"""Benchmarks of Elanus. README.md in this directory describes them."""
