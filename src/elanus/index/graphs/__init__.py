"""Graph indexes: HNSW with its quantized variants, and DiskANN."""
