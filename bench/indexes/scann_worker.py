"""Google's ScaNN in a process of its own. Its arguments are a directory with `vectors.npy`, the lists and the threads.

It builds an index, and then searches for each line of JSON. A reply begins with the CPU seconds.
"""

import json
import os
import sys
import time

import numpy as np
import scann


def main(directory: str, list_count: int, thread_count: int) -> None:
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # The library prints its progress.
    vectors = np.load(f"{directory}/vectors.npy")
    start_s = time.process_time()
    builder = scann.scann_ops_pybind.builder(vectors, 1, "dot_product").set_n_training_threads(thread_count)
    builder = builder.tree(list_count, 1, len(vectors), spherical=True, quantize_centroids=True, soar_lambda=1.5)
    index = builder.score_ah(2, anisotropic_quantization_threshold=0.2).reorder(1).build()
    print(json.dumps([time.process_time() - start_s]), file=replies)
    for query, k, nprobe, candidate_count in map(json.loads, sys.stdin):
        vector = np.array(query, np.float32)
        start_s = time.thread_time()
        rows, _ = index.search(vector, k, candidate_count, nprobe)
        print(json.dumps([time.thread_time() - start_s, *rows.tolist()]), file=replies)


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
