"""The rows, servers and callers of the part `ingestion`."""
