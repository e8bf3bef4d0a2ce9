"""A workload for planned operations, during which no call may fail and no row may be lost."""

from __future__ import annotations

import itertools
import json
import ssl
import threading
import time
import urllib.request
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from pymilvus import MilvusClient

from elanus.testing.client import REPEATED_KEYS
from tests.support.waiting import wait_until

DIMENSION = 8
BATCH_ROWS = 10
FIRST_ROWS = 1200
"""Enough for a sealed segment with an index."""
PAGE_ROWS = 50
FLUSH_EVERY = 8
CALL_S_MAX = 600.0
"""Only ends a run that hangs."""


def rows(keys: range) -> list[dict[str, Any]]:
    return [{"id": key, "vector": np.random.default_rng(key).normal(size=DIMENSION).tolist()} for key in keys]


class StrictLoad:
    """Writes and reads one collection by gRPC and by REST, and checks every result.

    The gRPC client is pymilvus on one long-lived channel. Each REST call opens a new connection and is never retried,
    so it notices a port that closes too early. `authority` is the CA of an `https` URI.
    """

    def __init__(self, uri: str, pause_s: float = 0.2, authority: Path | None = None, token: str = "") -> None:
        tls = {} if authority is None else {"server_pem_path": str(authority), "server_name": "localhost"}
        self.client = MilvusClient(uri, token=token, timeout=CALL_S_MAX, dedicated=True, **tls)
        self.name = f"load_{uuid.uuid4().hex}"
        self.turns = Counter[str]()
        self._uri = uri
        self._login = {"Authorization": f"Bearer {token}"} if token else {}
        self._pause_s = pause_s
        secure = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=authority))
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), secure)
        self._starts = itertools.count(FIRST_ROWS, BATCH_ROWS)
        self._living = set(range(FIRST_ROWS))
        self._failures: list[str] = []

    def create(self) -> None:
        """Create the collection, with two shards and sealed segments."""
        self.client.create_collection(
            self.name, DIMENSION, num_shards=2, metric_type="L2", timeout=CALL_S_MAX, properties=REPEATED_KEYS
        )
        self.client.insert(self.name, rows(range(FIRST_ROWS)), timeout=CALL_S_MAX)
        self.client.flush(self.name, timeout=CALL_S_MAX)

    def _fresh(self) -> range:
        start = next(self._starts)
        return range(start, start + BATCH_ROWS)

    def by_grpc(self) -> None:
        """Insert, delete and search, and sometimes flush."""
        keys, client = self._fresh(), self.client
        client.insert(self.name, batch := rows(keys), timeout=CALL_S_MAX)
        client.delete(self.name, [keys[0]], timeout=CALL_S_MAX)
        self._living.update(keys[1:])
        vectors = [row["vector"] for row in batch[:2]]
        deleted, retained = client.search(self.name, vectors, limit=1, consistency_level="Strong", timeout=CALL_S_MAX)
        assert deleted[0]["id"] != keys[0] and retained[0]["id"] == keys[1], (keys, deleted, retained)
        if self.turns["by_grpc"] % FLUSH_EVERY == FLUSH_EVERY - 1:
            client.flush(self.name, timeout=CALL_S_MAX)

    def by_rest(self) -> None:
        """Insert, then read the new rows and a sealed one."""
        keys = self._fresh()
        self._post("insert", data=rows(keys))
        self._living.update(keys)
        found = self._post("query", filter=f"id in {[0, *keys]}", outputFields=["id"], consistencyLevel="Strong")
        assert sorted(int(row["id"]) for row in found) == [0, *keys], (keys, found)

    def _post(self, operation: str, **fields: Any) -> Any:
        return self.post(f"entities/{operation}", **fields)

    def post(self, route: str, **fields: Any) -> Any:
        """Make one REST call that must succeed, and return its data."""
        body = json.dumps({"collectionName": self.name, **fields}).encode()
        headers = {"Content-Type": "application/json", "Request-Timeout": f"{CALL_S_MAX:.0f}", **self._login}
        request = urllib.request.Request(f"{self._uri}/v2/vectordb/{route}", body, headers)
        with self._opener.open(request, timeout=CALL_S_MAX) as response:
            reply = json.load(response)
        assert reply["code"] == 0, reply
        return reply["data"]

    def _repeat(self, turn: Callable[[], None], stop: threading.Event) -> None:
        while not stop.wait(self._pause_s):
            try:
                turn()
            except Exception as error:
                self._failures.append(f"{time.strftime('%T')} {turn.__name__}: {error!r} {error}")
            self.turns[turn.__name__] += 1

    def wait_turns(self, count: int = 2) -> None:
        """Wait until both clients have finished `count` more turns, and fail if any call has failed."""
        goals = {name: self.turns[name] + count for name in ("by_grpc", "by_rest")}
        wait_until(lambda: all(self.turns[name] >= goal for name, goal in goals.items()), lambda: self._failures[:20])
        assert not self._failures, "\n".join(self._failures[:20])

    @contextmanager
    def iterating(self) -> Iterator[Callable[[], None]]:
        """Keep an iterator open, and yield a function that deletes a row ahead of it and then reads a page.

        The iterator must return the rows of its start, also those that were deleted since.
        """
        expected = sorted(self._living.intersection(range(FIRST_ROWS)))
        options = {"consistency_level": "Strong", "timeout": CALL_S_MAX}
        iterator = self.client.query_iterator(self.name, PAGE_ROWS, filter=f"id < {FIRST_ROWS}", **options)
        keys: list[int] = []
        victims = reversed(expected)

        def read_page() -> None:
            victim = next(victims)
            self.client.delete(self.name, [victim], timeout=CALL_S_MAX)
            self._living.remove(victim)
            keys.extend(row["id"] for row in iterator.next())

        read_page()
        yield read_page
        while page := iterator.next():
            keys.extend(row["id"] for row in page)
        assert keys == expected

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run both clients from before the block until after it, then check every row."""
        stop = threading.Event()
        threads = [threading.Thread(target=self._repeat, args=(turn, stop)) for turn in (self.by_grpc, self.by_rest)]
        for thread in threads:
            thread.start()
        try:
            self.wait_turns(1)
            yield
            self.wait_turns()
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        assert not self._failures, "\n".join(self._failures[:20])
        self.check()

    def check(self) -> None:
        """Check that exactly the acknowledged rows exist, once each."""
        found: list[int] = []
        for start in range(0, max(self._living) + 1, 10_000):
            chosen = f"{start} <= id < {start + 10_000}"
            page = self.client.query(self.name, chosen, ["id"], consistency_level="Strong", timeout=CALL_S_MAX)
            found += [row["id"] for row in page]
        assert sorted(found) == sorted(self._living)
        print(f"{dict(self.turns)} turns without a failed call; {len(found)} rows, none lost")
