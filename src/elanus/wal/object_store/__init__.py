"""The WAL on an object store."""
