"""BM25 statistics and full-text search across segments."""
