"""Native programs: kernels that a subprocess compiles to machine code, which this process maps and calls.

Unlike the kernels of `base.jit`, they do not load numba or LLVM into the process that runs them. That saves a second of
start-up time and about 70 MB, and leaves a few microseconds per call. In return they cannot allocate, raise or call a
library.

`language` has what a program's source uses, and `program` caches, loads and calls it. `compiler` and `linker` run in
the subprocess, for one of the instruction sets in `targets`.
"""
