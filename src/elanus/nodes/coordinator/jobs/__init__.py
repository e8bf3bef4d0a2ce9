"""Background jobs: index builds, compaction, imports and garbage collection."""
