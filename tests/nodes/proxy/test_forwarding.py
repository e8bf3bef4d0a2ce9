"""The table of calls that the proxy passes to the coordinator."""

import asyncio
import inspect
from types import SimpleNamespace

import pytest

from elanus.model.errors import BadParameterError
from elanus.model.requests import AliasRequest
from elanus.nodes.protocols.contracts import Coordinator, Frontend
from elanus.nodes.proxy.ddl.forwarding import FORWARDED, forward


@pytest.mark.parametrize("name", FORWARDED)
def test_forwarded_call_has_the_same_signature_at_both_roles(name):
    signature = inspect.signature(getattr(Frontend, name))
    assert signature == inspect.signature(getattr(Coordinator, name))
    assert not FORWARDED[name] or list(signature.parameters) == ["self", "request"]


def test_only_valid_requests_reach_the_coordinator_with_their_database():
    received = []

    async def create_alias(request):
        received.append(request)

    call = forward(SimpleNamespace(create_alias=create_alias), "create_alias")
    with pytest.raises(BadParameterError, match="Invalid collection alias"):
        asyncio.run(call(AliasRequest(collection="films", alias="not valid")))
    asyncio.run(call(AliasRequest(collection="films", alias="movies")))
    assert received == [AliasRequest(database="default", collection="films", alias="movies")]
