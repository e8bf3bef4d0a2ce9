"""Fake model providers on the loopback interface, with the providers' public APIs and fault injection.

An embedding is the sum of one random direction per word, so texts that share words are similar.
"""

from __future__ import annotations

import json
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any, NamedTuple

import numpy as np

KEY = "sk-this-is-the-key"
DIMENSION = 16


def direction(text: str, dimension: int = DIMENSION) -> np.ndarray:
    """Return the unit vector of a text."""
    words = [np.random.default_rng(zlib.crc32(word.encode())).normal(size=dimension) for word in text.lower().split()]
    total = np.sum(words, axis=0) if words else np.ones(dimension)
    return (total / np.linalg.norm(total)).astype(np.float32)


def word_overlap(query: str, text: str) -> float:
    """Return the fraction of the query's words that occur in the text."""
    words = set(query.lower().split())
    return len(words & set(text.lower().split())) / len(words)


class Fault(NamedTuple):
    """An injected response. `cuts` closes the connection mid-response; `late_s` delays the response."""

    status: int = 200
    body: str = ""
    headers: dict[str, str] = {}
    cuts: bool = False
    late_s: float = 0.0


class Call(NamedTuple):
    """A recorded request."""

    path: str
    headers: dict[str, str]
    body: Any


Answer = Callable[["ModelServer", Any], Any]


class ModelServer:
    """A server that first returns its queued faults, then answers by `routes` (path suffix to handler)."""

    def __init__(self, routes: dict[str, Answer], *, wants_key: bool = False) -> None:
        self.routes = routes
        self.wants_key = wants_key
        self.dimension = DIMENSION
        self.faults: deque[Fault] = deque()
        self.calls: list[Call] = []
        self._http = ThreadingHTTPServer(("127.0.0.1", 0), _handler(self))
        self._http.daemon_threads = True
        Thread(target=self._http.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()

    @property
    def origin(self) -> str:
        """The origin to put on the allowlist."""
        return f"http://127.0.0.1:{self._http.server_port}"

    def vectors(self, texts: Sequence[str]) -> list[list[float]]:
        """Return the embeddings of texts."""
        return [direction(text, self.dimension).tolist() for text in texts]

    def close(self) -> None:
        """Stop serving."""
        self._http.shutdown()
        self._http.server_close()

    def answer(self, path: str, headers: dict[str, str], body: Any) -> Fault:
        """Return the next response."""
        self.calls.append(Call(path, headers, body))
        fault = self.faults.popleft() if self.faults else Fault()
        if fault.status != 200 or fault.body:
            return fault
        if self.wants_key and headers.get("authorization") != f"Bearer {KEY}":
            return Fault(401, json.dumps({"error": {"message": f"Incorrect API key: {headers.get('authorization')}"}}))
        for end, make in self.routes.items():
            if path.partition("?")[0].endswith(end):
                return fault._replace(body=json.dumps(make(self, body)))
        return Fault(404, json.dumps({"detail": "Not Found"}))


def _handler(server: ModelServer) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            sent = self.rfile.read(int(self.headers["Content-Length"])).decode()
            body = json.loads(sent) if self.headers["Content-Type"] == "application/json" else sent
            output = server.answer(self.path, {name.lower(): value for name, value in self.headers.items()}, body)
            time.sleep(output.late_s)
            text = output.body.encode()
            self.send_response(output.status)
            for name, value in output.headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text[: len(text) // 2] if output.cuts else text)
            self.close_connection = output.cuts

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    return Handler


# --- the interfaces -------------------------------------------------------------------------------------------------
def _openai(server: ModelServer, body: Any) -> Any:
    rows = enumerate(server.vectors(body["input"]))
    # Providers guarantee the `index` values, not the order.
    items = [{"object": "embedding", "index": position, "embedding": row} for position, row in rows][::-1]
    return {"object": "list", "data": items, "model": body["model"], "usage": {"prompt_tokens": 1, "total_tokens": 1}}


def _ranked(query: str, texts: Sequence[str], name: str) -> list[dict[str, Any]]:
    scores = [{"index": position, name: word_overlap(query, text)} for position, text in enumerate(texts)]
    return sorted(scores, key=lambda one: -one[name])


def _results(server: ModelServer, body: Any) -> Any:
    return {"id": "1", "results": _ranked(body["query"], body["documents"], "relevance_score")}


OPENAI: dict[str, Answer] = {"/v1/embeddings": _openai}
TEI: dict[str, Answer] = {
    "/embed": lambda server, body: server.vectors(body["inputs"]),
    "/rerank": lambda server, body: _ranked(body["query"], body["texts"], "score"),
}
VLLM: dict[str, Answer] = {**OPENAI, "/v1/rerank": _results}


@contextmanager
def serving(routes: dict[str, Answer], *, wants_key: bool = False) -> Iterator[ModelServer]:
    """Run a server on a free port."""
    server = ModelServer(routes, wants_key=wants_key)
    yield server
    server.close()
