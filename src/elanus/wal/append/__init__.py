"""Admission and ordering of appends, shared by all WAL backends."""
