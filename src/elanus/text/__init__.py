"""Text analysis: the analyzers that turn text into terms for full-text search and text functions."""
