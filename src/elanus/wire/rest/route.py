"""The description of a REST route that Elanus adds to Milvus's."""

from __future__ import annotations

from typing import Any, NamedTuple

from elanus.wire.rest.administration import RestHandler


class Route(NamedTuple):
    """A route below `/elanus/`. `summary` and `reply`, the type of the answer's `data`, go into the API reference."""

    body: type
    handler: RestHandler
    summary: str
    reply: Any = Any
