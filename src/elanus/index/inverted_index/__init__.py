"""Inverted indexes over sparse vectors, BM25 terms and MinHash signatures."""
