"""Cluster membership, the client of the active coordinator, and term fencing."""
