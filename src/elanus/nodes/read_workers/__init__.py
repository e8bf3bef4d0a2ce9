"""Read workers: additional processes that serve reads from a standalone server's store."""
