"""Binds a parsed filter to a schema and checks its types."""
