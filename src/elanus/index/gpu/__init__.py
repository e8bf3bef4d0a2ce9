"""Links HNSW graphs on a GPU. Only the subprocess (`worker`) imports PyTorch; `job` is what it shares with a server."""
