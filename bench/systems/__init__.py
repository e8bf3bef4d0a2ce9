"""The systems under comparison: how each is installed, started and called."""
