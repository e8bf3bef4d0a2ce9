"""Google's ScaNN in a subprocess. The arguments are a directory with `vectors.npy`, the lists and the threads."""

import sys
import time

import numpy as np
import scann
from worker_protocol import open_replies, serve


def main(directory: str, list_count: int, thread_count: int) -> None:
    replies = open_replies()
    vectors = np.load(f"{directory}/vectors.npy")
    start_s = time.process_time()
    builder = scann.scann_ops_pybind.builder(vectors, 1, "dot_product").set_n_training_threads(thread_count)
    builder = builder.tree(list_count, 1, len(vectors), spherical=True, quantize_centroids=True, soar_lambda=1.5)
    index = builder.score_ah(2, anisotropic_quantization_threshold=0.2).reorder(1).build()
    build_s = time.process_time() - start_s
    serve(replies, build_s, lambda vector, k, nprobe, candidates: index.search(vector, k, candidates, nprobe)[0])


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
