"""Microsoft's DiskANN in a process of its own, since it needs NumPy 1. Its argument is a directory with `vectors.npy`.

It builds an index with Elanus's defaults.
"""

import sys
import time

import diskannpy
import numpy as np
from worker_protocol import open_replies, serve

THREADS_MIN = 2
"""With one thread, opening an index never ends."""


def main(directory: str) -> None:
    replies = open_replies()
    vectors = np.load(f"{directory}/vectors.npy")
    code_gib = vectors.size / 4 / 2**30
    diskannpy.build_disk_index(vectors, "l2", directory, 100, 56, code_gib, 8, 0)
    build_s = time.process_time()
    index = diskannpy.StaticDiskIndex(directory, THREADS_MIN, len(vectors) // 10, cache_mechanism=2)
    serve(replies, build_s, lambda vector, k, list_size: index.search(vector, k, list_size, 4).identifiers)


if __name__ == "__main__":
    main(sys.argv[1])
