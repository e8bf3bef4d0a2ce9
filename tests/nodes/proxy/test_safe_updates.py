"""Conditional upserts and path updates in the proxy: writes, replies and errors."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import numpy as np
import pytest

from elanus.base.errors import ElanusError, OutcomeUnknownError
from elanus.model.requests import (
    Comparison,
    FieldOperation,
    FieldUpdate,
    InsertRequest,
    MissingRow,
    MutationReply,
    WriteCondition,
)
from elanus.model.schema import CollectionSchema, FieldSchema, StructSchema
from elanus.model.types import DataType
from tests.nodes.proxy.fake_roles import Bench, python_values
from tests.nodes.proxy.requests import (
    AUTO_ID,
    DOC,
    ID,
    NAME,
    NUMBERS,
    VECTOR,
    collection,
    ids,
    insert,
    query,
    schema,
    sent,
    table,
    vectors,
)

VERSION = FieldSchema(0, "version", DataType.INT64, nullable=True)
GREATER = WriteCondition("version", Comparison.GREATER)


def versions(values: list[int | None]) -> Any:
    valid = [value is not None for value in values]
    return sent("version", DataType.INT64, [value or 0 for value in values], valid=None if all(valid) else valid)


def newer(keys: list[Any], values: list[int], condition: WriteCondition = GREATER, **more: Any) -> InsertRequest:
    """Build a conditional upsert whose vectors encode each row's version."""
    return insert(ids(keys), versions(values), vectors([[value, 0] for value in values]), condition=condition, **more)


def told(reply: MutationReply) -> tuple[list[int], list[Any]]:
    assert reply.written is not None and reply.keys is not None
    assert reply.upsert_count == reply.insert_count == len(reply.written) == len(reply.keys)
    return reply.written.tolist(), python_values(reply.keys)


async def stored(bench: Bench) -> dict[Any, Any]:
    rows = table(await bench.proxy.query(query("id >= 0", ("version",))))
    return dict(zip(rows["id"], rows["version"], strict=True))


def holds(condition: WriteCondition, there: int | None, value: int) -> bool:
    if there is None:
        return condition.missing is MissingRow.INSERT
    return value > there or (value == there and condition.comparison is Comparison.GREATER_OR_EQUAL)


@pytest.mark.parametrize("seed", range(12))
def test_rows_are_written_where_their_version_is_newer(seed: int) -> None:
    """Checked against a dict, on several shards, with other writes between the read and the WAL append."""

    async def main() -> None:
        rng, bench = random.Random(seed), Bench()
        await collection(bench, schema(ID, VECTOR, VERSION), shard_count=rng.choice([1, 3]))
        model: dict[int, int] = {}

        async def intrude() -> None:
            key = rng.randrange(6)
            model[key] = rng.randrange(20)
            await bench.proxy.upsert(insert(ids([key]), versions([model[key]]), vectors([[0, 0]])))

        for _ in range(12):
            keys = rng.sample(range(6), rng.randrange(1, 5))
            values = [rng.randrange(20) for _ in keys]
            condition = WriteCondition("version", rng.choice(list(Comparison)), rng.choice(list(MissingRow)[:2]))
            if len(bench.node.shards) == 1 and rng.random() < 0.5:
                bench.node.before_write.append(intrude)
            reply = await bench.proxy.upsert(newer(keys, values, condition))
            bench.node.before_write.clear()

            pairs = enumerate(zip(keys, values, strict=True))
            expected = [row for row, (key, value) in pairs if holds(condition, model.get(key), value)]
            assert told(reply) == (expected, [keys[row] for row in expected])
            assert reply.timestamp or not model  # a Session read sees the rows that decided the outcome
            model |= {keys[row]: values[row] for row in expected}
            assert await stored(bench) == dict(sorted(model.items()))

    asyncio.run(main())


def test_only_one_of_two_concurrent_conditional_writes_succeeds() -> None:
    async def main() -> None:
        bench = Bench()
        await collection(bench, schema(ID, VECTOR, VERSION))
        await bench.proxy.upsert(newer([1], [3]))
        others: list[MutationReply] = []

        async def other() -> None:
            others.append(await bench.proxy.upsert(newer([1], [4])))

        bench.node.before_write.append(other)
        assert told(await bench.proxy.upsert(newer([1], [4]))) == ([], [])
        assert told(others[0]) == ([0], [1])

    asyncio.run(main())


def test_rejected_rows_are_not_logged() -> None:
    async def main() -> None:
        bench = Bench()
        await collection(bench, schema(ID, VECTOR, VERSION))
        await bench.proxy.upsert(newer([1, 2], [5, 5]))
        bench.node.arrivals.clear()
        assert told(await bench.proxy.upsert(newer([2, 1], [5, 6]))) == ([1], [1])
        (write,) = bench.node.arrivals
        assert write.guard_timestamp and write.delete_keys is not None and write.batch is not None
        assert python_values(write.delete_keys) == [1] and write.batch.row_count == 1
        assert told(await bench.proxy.upsert(newer([2, 1], [5, 6]))) == ([], [])
        assert len(bench.node.arrivals) == 1

    asyncio.run(main())


def test_conditional_upsert_keeps_auto_id() -> None:
    """Otherwise another client that had read the row would insert a duplicate."""

    async def main() -> None:
        bench = Bench()
        await collection(bench, schema(AUTO_ID, VECTOR, VERSION), shard_count=3)
        first = await bench.proxy.insert(insert(vectors([[0, 0]] * 9), versions([1] * 9)))
        keys = python_values(first.keys)
        assert told(await bench.proxy.upsert(newer(keys, [2] * 9))) == (list(range(9)), keys)
        assert told(await bench.proxy.upsert(newer(keys, [2] * 9))) == ([], [])
        rows, (fresh,) = told(await bench.proxy.upsert(newer([5], [1])))
        assert rows == [0] and fresh != 5
        assert await stored(bench) == dict.fromkeys(keys, 2) | {fresh: 1}

    asyncio.run(main())


def test_failure_after_partial_write_is_unknown_outcome() -> None:
    async def main() -> None:
        bench = Bench()
        await collection(bench, schema(ID, VECTOR, VERSION), shard_count=2)
        keys = list(range(8))
        await bench.proxy.upsert(newer(keys, [1] * 8))
        full = ElanusError("full")
        vchannel = sorted(bench.node.shards)[1]
        bench.node.refusals[vchannel] = [full]
        with pytest.raises(OutcomeUnknownError, match="1 of 2 parts"):
            await bench.proxy.upsert(newer(keys, [2] * 8))

    asyncio.run(main())


# --- updates at a path ---
PART = {"max_capacity": "4"}
SIZES = FieldSchema(0, "s[size]", DataType.ARRAY, element_type=DataType.INT64, type_params=PART)
SPOTS = FieldSchema(
    0, "s[spot]", DataType.ARRAY_OF_VECTOR, element_type=DataType.FLOAT_VECTOR, type_params={**PART, "dim": "2"}
)
WIDE = CollectionSchema(
    name="c", fields=(ID, VECTOR, VERSION, DOC, NUMBERS, NAME, SIZES, SPOTS), structs=(StructSchema(0, "s"),)
)


def at(field: str, path: str) -> FieldUpdate:
    return FieldUpdate(field, FieldOperation.REPLACE_AT, path)


def sizes(values: list[list[int]]) -> Any:
    return sent("s[size]", DataType.ARRAY, values, element=DataType.INT64)


def spots(values: list[list[list[float]]]) -> Any:
    rows = [np.array(value, "<f4").tobytes() for value in values]
    return sent("s[spot]", DataType.ARRAY_OF_VECTOR, rows, element=DataType.FLOAT_VECTOR)


def numbers(values: list[list[int]]) -> Any:
    return sent("numbers", DataType.ARRAY, values, element=DataType.INT8)


def docs(values: list[bytes]) -> Any:
    return sent("doc", DataType.JSON, values)


async def wide(bench: Bench) -> None:
    await collection(bench, WIDE, shard_count=2)
    await bench.proxy.insert(
        insert(
            ids([1, 2]),
            vectors([[1, 0], [2, 0]]),
            versions([1, 1]),
            docs([b'{"a":[1,2]}', b'{"a":[3,4],"b":5}']),
            numbers([[1, 2], [3, 4, 5]]),
            sizes([[10, 11], [20]]),
            spots([[[1, 1], [2, 2]], [[3, 3]]]),
        )
    )


def test_values_are_replaced_at_their_path() -> None:
    async def main() -> None:
        bench = Bench()
        await wide(bench)

        async def changed(*fields: Any, updates: tuple[FieldUpdate, ...]) -> dict[str, list[Any]]:
            await bench.proxy.upsert(insert(ids([2, 1]), *fields, updates=updates))
            return table(await bench.proxy.query(query("id >= 0", ("doc", "numbers", "s[size]", "s[spot]"))))

        updates = (at("doc", '["a"][1]'), at("numbers", "[0]"), at("s", "[0][size]"))
        rows = await changed(docs([b'"x"', b"null"]), numbers([[7], [8]]), sizes([[21], [12]]), updates=updates)
        assert rows["doc"] == [b'{"a":[1,null]}', b'{"a":[3,"x"],"b":5}']
        assert rows["numbers"] == [[8, 2], [7, 4, 5]]
        assert rows["s[size]"] == [[12, 11], [21]]
        rows = await changed(sizes([[22], [13]]), spots([[[9, 9]], [[8, 8]]]), updates=(at("s", "[0]"),))
        assert rows["s[size]"] == [[13, 11], [22]]
        assert [np.frombuffer(one, "<f4").tolist() for one in rows["s[spot]"]] == [[8, 8, 2, 2], [9, 9]]

    asyncio.run(main())


ONE = ids([1])
REFUSED: dict[str, tuple[InsertRequest, str]] = {
    "no row": (insert(ids([9]), numbers([[1]]), updates=(at("numbers", "[0]"),)), "there is none with primary key 9"),
    "no element": (insert(ONE, numbers([[1]]), updates=(at("numbers", "[2]"),)), "row 1 has 2 elements"),
    "two elements": (insert(ONE, numbers([[1, 2]]), updates=(at("numbers", "[0]"),)), "exactly one value"),
    "half a struct": (insert(ONE, sizes([[1]]), updates=(at("s", "[0]"),)), "takes exactly: size, spot"),
    "unknown part": (insert(ONE, sizes([[1]]), updates=(at("s", "[0][x]"),)), 'has no sub-field "x"'),
    "a part alone": (insert(ONE, sizes([[1]]), partial_update=True), "inconsistent array length in struct field s"),
    "a part of an array": (
        insert(ONE, numbers([[1]]), updates=(at("numbers", "[0][x]"),)),
        "is not a valid path in field",
    ),
    "no path": (insert(ONE, numbers([[1]]), updates=(at("numbers", ""),)), "is not a valid path in field"),
    "a text": (insert(ONE, sent("name", DataType.VARCHAR, ["x"]), updates=(at("name", "[0]"),)), "requires Array, "),
    "not sent": (insert(ONE, updates=(at("doc", '["a"]'),)), "not present in fields_data"),
    "a path to append": (
        insert(ONE, numbers([[1]]), updates=(FieldUpdate("numbers", FieldOperation.APPEND, "[0]"),)),
        "takes no path",
    ),
    "unknown version": (newer([1], [2], WriteCondition("nope", Comparison.GREATER)), 'unknown field "nope"'),
    "the key as version": (
        newer([1], [2], WriteCondition("id", Comparison.GREATER)),
        "an integer field that is not a key",
    ),
    "a text as version": (
        newer([1], [2], WriteCondition("name", Comparison.GREATER)),
        "an integer field that is not a",
    ),
    "no version": (insert(ONE, condition=GREATER), "a value of field"),
    "null as version": (insert(ONE, versions([None]), condition=GREATER), "a value of field"),
    "twice the same change": (
        insert(
            ONE,
            versions([2]),
            numbers([[1]]),
            updates=(at("numbers", "[0]"),),
            condition=WriteCondition("version", Comparison.GREATER_OR_EQUAL),
        ),
        "use gt",
    ),
    "a row that must be there": (
        newer([1, 9], [9, 9], WriteCondition("version", Comparison.GREATER, MissingRow.REFUSE)),
        "no row with primary key 9",
    ),
}


@pytest.mark.parametrize("what", REFUSED)
def test_invalid_path_update_rejects_whole_request(what: str) -> None:
    request, text = REFUSED[what]

    async def main() -> None:
        bench = Bench()
        await wide(bench)
        before = bench.rows()
        with pytest.raises(ElanusError, match="(?s)" + text.replace("(", r"\(").replace("[", r"\[")) as caught:
            await bench.proxy.upsert(request)
        assert caught.value.code == 1100
        assert bench.rows() == before

    asyncio.run(main())
