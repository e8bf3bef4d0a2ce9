"""Standalone servers and clusters that run inside a test's process."""
