"""The catalog and crash-safe DDL on it."""
