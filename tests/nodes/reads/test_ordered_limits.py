"""An ordered query with a limit returns only the newest row of a key, wherever the rows are stored."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest

from elanus.nodes.query import sealed_reader
from elanus.nodes.query.sealed_reader import SealedReader
from elanus.testing.client import REPEATED_KEYS, Client, row
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.reads.test_read_plan import NO_MERGES

LAYOUTS = {
    "one plan": Options(),
    "a remote node": Options(codec=True),
    "two remote nodes": Options(codec=True, query_nodes=2),
    "two local nodes": Options(query_nodes=2),
    "segments in turn": Options(inline_us_max=-1.0),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_replaced_rows_are_left_out(layout: str) -> None:
    rng, written = random.Random(0), list[tuple[int, int]]()

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=NO_MERGES | REPEATED_KEYS)
        for number in range(4):
            batch = [(key, rng.randrange(10) + 5 * (3 - number)) for key in rng.sample(range(16), 10)]
            written.extend(batch)
            await client.insert([row(*pair) for pair in batch])
            if number < 3:
                await client.flush()
        await world.settle()
        for limit in (1, 3, 30):
            for text, lowest in (("", 0), ("value >= 6", 6)):
                newest = {key: value for key, value in written if value >= lowest}
                expected = sorted(newest.items(), key=lambda pair: (-pair[1], pair[0]))[:limit]
                found = await client.rows(text, ("id", "value"), limit=limit, order_by_fields="value:desc")
                assert [(one["id"], one["value"]) for one in found] == expected

    error = sealed_reader._NoSpaceError(is_modest=False) if layout == "segments in turn" else None
    with patch.object(SealedReader, "_read_together", autospec=True, side_effect=error or SealedReader._read_together):
        play(scenario, LAYOUTS[layout])
