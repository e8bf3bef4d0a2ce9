"""One analyzer serves several threads at once, as it does for concurrent inserts."""

from __future__ import annotations

import gc
import time
from concurrent.futures import ThreadPoolExecutor

from elanus.text.analyzer import make_analyzer


def test_threads_share_the_filters_of_tantivy() -> None:
    filters = ["asciifolding", {"type": "stemmer", "language": "english"}]
    analyzer = make_analyzer({"tokenizer": "whitespace", "filter": filters})
    texts = [f"{prefix}{number}cats" for number in range(5000) for prefix in ("é", "a")]
    # A garbage collection within tantivy's call lets another thread run, if it calls Python code as the server's does.
    gc.callbacks.append(lambda *_: time.sleep(0))
    try:
        with ThreadPoolExecutor(4) as threads:
            results = list(threads.map(lambda _: set(analyzer.tokens(texts).terms.to_pylist()), range(4)))
    finally:
        gc.callbacks.pop()
    assert results == [{f"{prefix}{number}cat" for number in range(5000) for prefix in "ea"}] * 4
