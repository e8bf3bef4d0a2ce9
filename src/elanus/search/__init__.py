"""Search and query execution over segments: row masks, per-segment execution, and merging of partial results."""
