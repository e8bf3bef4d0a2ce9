"""Growing segments in memory, sealed segments in files, deletes, and the reader interface that both offer."""
