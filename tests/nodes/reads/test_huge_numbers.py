"""A JSON integer that is too large for a float is a mistake in the request, not an internal error."""

from __future__ import annotations

import json
from typing import Any

from elanus.base.errors import Action, ElanusError
from elanus.testing.harness.standalone import World, outcome
from tests.nodes.node_calls import Client, rows


def test_huge_search_parameters_are_rejected(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="HNSW_SQ")
        await client.insert(rows(range(3)))
        for name in ("radius", "range_filter", "ef", "refine_k", "target_recall"):
            for value in (10**400, -(10**400)):
                refusal = await outcome(
                    client.search([0, 0], params={"params": json.dumps({"radius": 9, name: value})})
                )
                assert isinstance(refusal, ElanusError) and refusal.action is Action.FIX_REQUEST, name

    composed(scenario)
