"""The same rows give the same results in every layout: growing, sealed with and without default indexes, and bundled.

Generated filters, BM25 searches and fetched fields are compared with an oracle in plain Python.
"""
