"""JIT kernels for text match filters, each with a NumPy fallback; see `base.jit`."""
