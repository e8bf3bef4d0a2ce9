"""A scan of long strings runs in several steps, and finds what one step finds."""

from unittest.mock import patch

import pytest

from elanus.expr.operators.like import LikePattern
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.search.plan import text_scans
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import FIELDS, Client, row, run


@pytest.mark.slow
def test_growing_and_sealed_rows_are_scanned_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_scans, "STEP_US", 100.0)
    field = FieldSchema(0, "text", DataType.VARCHAR, nullable=True, type_params={"max_length": "2000"})
    texts = [f"{key} " * 400 if key % 5 else None for key in range(400)]

    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, field))
        await client.create()
        for stop in (200, 399, 400):
            await client.insert([row(key, text=texts[key]) for key in range(await client.count(), stop)])
            if stop == len(texts):
                await client.flush()
                await world.settle()
            with patch.object(LikePattern, "matches", autospec=True, side_effect=LikePattern.matches) as scan:
                keys = await client.ids('id > 3 and not (text like "%7 %")')
            assert keys == [key for key in range(4, stop) if texts[key] and key % 10 != 7]
            assert max(len(call.args[1]) for call in scan.call_args_list) < 50

    run(scenario)
