"""The WAL on local files."""
