"""JIT kernels of the filter language, each with a fallback; see `base.jit`."""
