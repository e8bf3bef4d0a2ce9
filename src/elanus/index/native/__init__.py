"""The graph kernel: a native program (`base.native`) that builds, walks and scans HNSW graphs.

`structs` describes a graph's memory to it. `distance`, `walk`, `search` and `build` are its source, and `entries` lists
what Python may call. `primitives` declares the SIMD operations, and `simd` generates them for each instruction set.
`graph` and `builder` are the Python side.
"""
