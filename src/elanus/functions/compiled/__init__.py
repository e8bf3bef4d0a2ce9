"""Numba kernels of the functions, each with a NumPy fallback; see `base.jit`."""
