"""Custom kernels: loops that NumPy cannot express efficiently, compiled by numba if it is installed.

`base.jit` decides how a kernel runs. `postings` has the sparse vector kernels, and `beam` the search of
DiskANN. Each kernel has a slower NumPy fallback with the same results, which runs if numba is absent.
"""
