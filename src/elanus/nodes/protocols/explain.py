"""The proxy's calls for EXPLAIN ANALYZE and why-not, mixed into `contracts.Frontend`."""

from __future__ import annotations

from typing import Protocol

import msgspec

from elanus.base.telemetry.profile import Stage
from elanus.model.explain import Advice, WhyNot
from elanus.model.requests import HybridSearchRequest, QueryReply, QueryRequest, SearchReply, SearchRequest
from elanus.nodes.protocols.call_traits import Effect, call

type ReadRequest = SearchRequest | HybridSearchRequest | QueryRequest


class ExplainReply(msgspec.Struct, frozen=True, kw_only=True):
    """A read's reply with its profile, which is encoded because the codec has no recursive types."""

    reply: SearchReply | QueryReply
    encoded_profile: bytes
    advice: tuple[Advice, ...]

    @property
    def profile(self) -> Stage:
        """The tree of stages that the read ran."""
        return msgspec.msgpack.decode(self.encoded_profile, type=Stage)


class Explaining(Protocol):
    """Diagnoses reads by running them."""

    @call(Effect.NOTHING)
    async def explain(self, request: ReadRequest) -> ExplainReply:
        """Run the read while recording its profile."""
        ...

    @call(Effect.NOTHING)
    async def why_not(self, request: SearchRequest, key: str) -> WhyNot:
        """Run a search of one query, and say why it does not return the row whose primary key is written as `key`."""
        ...
