"""Microsoft's DiskANN in a process of its own, since it needs NumPy 1. Its argument is a directory with `vectors.npy`.

It builds an index with Elanus's defaults, and then searches for each line of JSON. A reply begins with the CPU seconds.
"""

import json
import os
import sys
import time

import diskannpy
import numpy as np

THREADS_MIN = 2
"""With one thread, opening an index never ends."""


def main(directory: str) -> None:
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # The library prints its progress.
    vectors = np.load(f"{directory}/vectors.npy")
    code_gib = vectors.size / 4 / 2**30
    diskannpy.build_disk_index(vectors, "l2", directory, 100, 56, code_gib, 8, 0)
    build_s = time.process_time()
    index = diskannpy.StaticDiskIndex(directory, THREADS_MIN, len(vectors) // 10, cache_mechanism=2)
    print(json.dumps([build_s]), file=replies)
    for query, k, list_size in map(json.loads, sys.stdin):
        vector = np.array(query, np.float32)
        start_s = time.thread_time()
        rows = index.search(vector, k, list_size, 4).identifiers
        print(json.dumps([time.thread_time() - start_s, *rows.tolist()]), file=replies)


if __name__ == "__main__":
    main(sys.argv[1])
