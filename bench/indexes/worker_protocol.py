"""A worker's side of its lines of JSON: first the build's CPU seconds, then each search's CPU seconds and rows."""

import json
import os
import sys
import time
from collections.abc import Callable
from typing import TextIO

import numpy as np


def open_replies() -> TextIO:
    """Return the standard output, and discard what a library prints there from now on."""
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    return replies


def serve(replies: TextIO, build_s: float, search: Callable[..., np.ndarray]) -> None:
    """Answer until the input ends. Each request has the query, and then the other arguments of `search`."""
    print(json.dumps([build_s]), file=replies)
    for query, *arguments in map(json.loads, sys.stdin):
        vector = np.array(query, np.float32)
        start_s = time.thread_time()
        rows = search(vector, *arguments)
        print(json.dumps([time.thread_time() - start_s, *rows.tolist()]), file=replies)
