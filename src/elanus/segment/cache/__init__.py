"""Caches for the files and decoded columns of sealed segments, and their eviction."""
