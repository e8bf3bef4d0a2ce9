"""Batches of a query iterator are correct, and their cost does not depend on the size of the segment."""

import random
from typing import Any

import pytest

from elanus.expr import evaluate
from elanus.search import masks
from elanus.testing.client import FIELDS, TEXT_ID, Client, row, rows
from elanus.testing.harness.standalone import World, play


@pytest.mark.slow
@pytest.mark.parametrize("text_keys", [False, True])
@pytest.mark.parametrize("sealed", [False, True])
def test_paging_returns_the_newest_row_of_each_matching_key(text_keys: bool, sealed: bool) -> None:
    rng = random.Random(1)

    def key_of(number: int) -> Any:
        return f"{'aé€'[number % 3]}{number}" if text_keys else number - 100

    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID, *FIELDS[1:]) if text_keys else FIELDS)
        await client.create()
        model: dict[Any, int] = {}
        for step, count in enumerate((600, 280, 40, 5)):
            written = [row(number, step, id=key_of(number)) for number in rng.sample(range(700), count)]
            await client.upsert(written)
            model |= {one["id"]: step for one in written}
        await client.insert([row(0, model[key], id=key) for key in rng.sample(sorted(model), 30)])
        deleted = sorted(model)[200:330]
        await client.delete_ids(deleted)
        if sealed:
            await client.flush()
            await world.settle()
        for least in (0, 2, 3):
            requested = sorted((key, value) for key, value in model.items() if value >= least and key not in deleted)
            found: list[tuple[Any, int]] = []
            after = ""
            while batch := await client.rows(f"(value >= {least}){after}", ("id", "value"), limit=37):
                found += [(one["id"], one["value"]) for one in batch]
                after = f" and id > {found[-1][0]!r}"
            assert found == requested
        first, *_ = left = sorted(set(model) - set(deleted))
        assert await client.ids(limit=5) == left[:5]
        assert await client.ids(f"id >= {first!r}", limit=5) == left[:5]
        assert await client.ids(f"{first!r} < id <= {left[3]!r}", limit=5) == left[1:4]

    play(scenario)


@pytest.mark.parametrize("sealed", [False, True])
def test_a_batch_examines_few_rows_of_a_segment_with_replaced_rows(
    sealed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    examined: list[int] = []

    def counting(*arguments: Any, **named: Any) -> Any:
        mask = evaluate(*arguments, **named)
        examined.append(len(mask))
        return mask

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(3000)))
        await client.upsert(rows([1505]))
        if sealed:
            await client.flush()
            await world.settle()
        monkeypatch.setattr(masks, "evaluate", counting)
        assert await client.ids("value == 0 and id > 1499", limit=10) == list(range(1500, 1510))

    play(scenario)
    assert 10 <= sum(examined) <= 40
