"""Embedding and reranking models: remote providers called over HTTP, and Python callables in a subprocess."""
