"""Servers of models on the loopback interface, with the public interfaces of the providers, and faults on demand.

Texts that share words have vectors that point the same way, and score high for one another: the model is a sum of one
random direction for each word.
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
    """The text's unit vector."""
    words = [np.random.default_rng(zlib.crc32(word.encode())).normal(size=dimension) for word in text.lower().split()]
    total = np.sum(words, axis=0) if words else np.ones(dimension)
    return (total / np.linalg.norm(total)).astype(np.float32)


def likeness(query: str, text: str) -> float:
    """How well the text answers the query: the share of the query's words that it has."""
    words = set(query.lower().split())
    return len(words & set(text.lower().split())) / len(words)


class Fault(NamedTuple):
    """An answer that is not what was hoped for. `cuts`: the connection ends within the answer. `late_s`: it comes so
    much later."""

    status: int = 200
    body: str = ""
    headers: dict[str, str] = {}
    cuts: bool = False
    late_s: float = 0.0


class Call(NamedTuple):
    """What a server was asked."""

    path: str
    headers: dict[str, str]
    body: Any


Answer = Callable[["ModelServer", Any], Any]


class ModelServer:
    """Answers by `routes`, the end of a path to what is made of a request, after the faults that it was given."""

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
        """For the setting that allows it."""
        return f"http://127.0.0.1:{self._http.server_port}"

    def vectors(self, texts: Sequence[str]) -> list[list[float]]:
        """What it makes of texts."""
        return [direction(text, self.dimension).tolist() for text in texts]

    def close(self) -> None:
        """Take no more calls."""
        self._http.shutdown()
        self._http.server_close()

    def answer(self, path: str, headers: dict[str, str], body: Any) -> Fault:
        """The next answer."""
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
            said = server.answer(self.path, {name.lower(): value for name, value in self.headers.items()}, body)
            time.sleep(said.late_s)
            text = said.body.encode()
            self.send_response(said.status)
            for name, value in said.headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text[: len(text) // 2] if said.cuts else text)
            self.close_connection = said.cuts

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    return Handler


# --- the interfaces -------------------------------------------------------------------------------------------------
def _openai(server: ModelServer, body: Any) -> Any:
    rows = enumerate(server.vectors(body["input"]))
    # The order is not promised, the numbers are.
    items = [{"object": "embedding", "index": place, "embedding": row} for place, row in rows][::-1]
    return {"object": "list", "data": items, "model": body["model"], "usage": {"prompt_tokens": 1, "total_tokens": 1}}


def _ranked(query: str, texts: Sequence[str], name: str) -> list[dict[str, Any]]:
    scores = [{"index": place, name: likeness(query, text)} for place, text in enumerate(texts)]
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
    """A server on a free port."""
    server = ModelServer(routes, wants_key=wants_key)
    yield server
    server.close()
