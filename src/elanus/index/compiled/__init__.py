"""Custom kernels: loops that NumPy cannot express efficiently, compiled by numba if it is installed.

- `beam`: the search of DiskANN.
- `bits`: the search of binary IVF indexes.
- `postings`: the top k of a sparse vector index.
- `heap`: the top-k heap that the kernels share.

`base.jit` decides how a kernel runs. Each kernel has a slower NumPy fallback with the same results, which runs if numba
is absent.

`text_postings` and `growing_postings` need no numba: they call the text kernel (`text.native`), or a NumPy fallback.
"""
