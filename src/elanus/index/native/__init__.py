"""The graph kernel: a native program (`base.native`) that builds, walks and scans HNSW graphs.

`structs` describes a graph's memory to the kernel. `distance`, `two_bits`, `walk`, `search`, `narrow` and `build` are
the kernel's source, and `entries` lists what Python may call. `primitives` declares the SIMD operations, and `simd`
generates them for each instruction set. `graph` and `builder` are the Python side.

The kernel works in faiss's own arrays, so there is one file format, and faiss stands in until the kernel is compiled.

The kernel reaches memory through integer addresses, and checks no access. So the Python side must check all shapes, and
keep every array alive for as long as a struct points to it.
"""
