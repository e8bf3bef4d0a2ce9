"""Custom kernels: loops that NumPy cannot express efficiently, compiled by numba if it is installed.

- `beam`: the search of DiskANN.
- `bits`: the search of binary IVF indexes.
- `postings`: the top k of a sparse vector index.
- `text_postings`: BM25 and phrases over compressed postings.
- `growing_postings`: the append-only postings of a growing column.
- `heap`: the top-k heap that the kernels share.

`base.jit` decides how a kernel runs. Each kernel has a slower NumPy fallback with the same results, which runs if numba
is absent.
"""
