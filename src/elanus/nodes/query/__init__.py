"""The query node: searches memory-mapped sealed segments, applying the deletes that it has been sent."""
