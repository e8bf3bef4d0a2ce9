"""Arrays and struct arrays with null elements, checked against lists.

Rows and filter results match the model after any sequence of writes, sub-field changes, flushes, compactions, restarts
and crashes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.model.columns import Column
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import FieldOperation, FieldUpdate, SearchRequest
from elanus.model.schema import FieldSchema, StructSchema
from elanus.model.schema_changes import AddPart, AddStruct, ChangeSchemaRequest, DropField, SchemaChange
from elanus.model.types import DataType
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import FIELDS, Client, refused, run

CAPACITY: Final = {"max_capacity": "4"}


def part(name: str, **more: Any) -> FieldSchema:
    return FieldSchema(
        0, name, DataType.ARRAY, element_type=DataType.INT64, element_nullable=True, type_params=CAPACITY, **more
    )


TAGS: Final = part("tags")
START: Final = part("clips[start]", nullable=True)
END: Final = part("clips[end]", nullable=True)
NUMBER = st.none() | st.integers(-2, 2)
ROWS = st.dictionaries(
    st.integers(0, 7),
    st.tuples(st.lists(NUMBER, max_size=3), st.none() | st.lists(st.tuples(NUMBER, NUMBER), max_size=3)),
    min_size=1,
    max_size=4,
)
STEPS = st.lists(
    st.one_of(
        ROWS,
        ROWS,
        st.tuples(st.sampled_from([FieldOperation.APPEND, FieldOperation.REMOVE, FieldOperation.REPLACE_AT]), NUMBER),
        st.sampled_from(["part", "flush", "compact", "restart", "crash"]),
    ),
    min_size=3,
    max_size=12,
)
Row = dict[str, Any]


def starts(row: Row) -> list[int | None]:
    return row["clips[start]"] or []


FILTERS: Final[dict[str, Callable[[Row], bool]]] = {
    "array_contains(tags, 1)": lambda row: 1 in row["tags"],
    "tags[0] > 0": lambda row: bool(row["tags"]) and row["tags"][0] is not None and row["tags"][0] > 0,
    "not (tags[0] > 0)": lambda row: not row["tags"] or (row["tags"][0] is not None and row["tags"][0] <= 0),
    "tags[1] is null": lambda row: len(row["tags"]) < 2 or row["tags"][1] is None,
    "clips is null": lambda row: row["clips[start]"] is None,
    "match_any(clips, $[start] is null)": lambda row: None in starts(row),
    "match_any(clips, not ($[start] > 0))": lambda row: any(one is not None and one <= 0 for one in starts(row)),
}


class Player:
    """Applies steps to both the server and a dict of rows."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.client = Client(world, fields=(*FIELDS[:2], TAGS))
        self.rows: dict[int, Row] = {}

    async def change(self, what: SchemaChange) -> None:
        await self.client.proxy.change_schema(ChangeSchemaRequest(collection=self.client.name, change=what))

    async def begin(self) -> None:
        client = self.client
        await client.create(shard_count=2)
        await client.index("tags", {"index_type": "INVERTED"})
        await self.change(AddStruct(StructSchema(0, "clips", type_params=CAPACITY, nullable=True), (START,)))
        client.fields = (*client.fields, START)

    @property
    def has_end(self) -> bool:
        return END in self.client.fields

    async def write(self, sent: dict[int, Any]) -> None:
        rows: list[Row] = []
        for key, (tags, clips) in sent.items():
            row: Row = {"id": key, "vector": [0.0, 0.0], "tags": tags}
            for position, field in enumerate((START, END)[: 1 + self.has_end]):
                row[field.name] = None if clips is None else [one[position] for one in clips]
            rows.append(row)
        await self.client.upsert(rows)
        self.rows |= {row["id"]: row for row in rows}

    async def operate(self, operation: FieldOperation, value: int | None) -> None:
        """Apply the operation to every row where it is valid: within capacity, or with a first element."""
        is_at = operation is FieldOperation.REPLACE_AT
        keys = [key for key, row in self.rows.items() if (row["tags"] if is_at else len(row["tags"]) < 4)]
        if not keys:
            return
        update = FieldUpdate("tags", operation, "[0]" if is_at else "")
        await self.client.upsert([{"id": key, "tags": [value]} for key in keys], partial_update=True, updates=(update,))
        for key in keys:
            tags = self.rows[key]["tags"]
            changed = {
                FieldOperation.APPEND: [*tags, value],
                FieldOperation.REMOVE: [one for one in tags if one != value],
                FieldOperation.REPLACE_AT: [value, *tags[1:]],
            }[operation]
            self.rows[key] = {**self.rows[key], "tags": changed}

    async def change_parts(self) -> None:
        """Add or drop a sub-field. An added one is null in all existing elements, even if it existed before."""
        if self.has_end:
            await refused(self.change(DropField("clips[start]")), BadParameterError, "determines the element count")
            await self.change(DropField("clips[end]"))
            self.client.fields = self.client.fields[:-1]
            self.rows = {key: {name: row[name] for name in row if name != END.name} for key, row in self.rows.items()}
            return
        await self.change(AddPart(END))
        self.client.fields = (*self.client.fields, END)
        for row in self.rows.values():
            row[END.name] = None if row["clips[start]"] is None else [None] * len(starts(row))

    async def play(self, step: Any) -> None:
        if isinstance(step, dict):
            await self.write(step)
        elif isinstance(step, tuple):
            await self.operate(*step)
        elif step == "part":
            await self.change_parts()
        else:
            where = self.client if step in ("flush", "compact") else self.world
            await getattr(where, step)()

    async def compare(self) -> None:
        found = await self.client.rows("", tuple(field.name for field in self.client.fields))
        assert {row["id"]: row for row in found} == self.rows
        for text, passes in FILTERS.items():
            requested = sorted(key for key, row in self.rows.items() if passes(row))
            assert await self.client.ids(text) == requested, text


def play(steps: list[Any], *, codec: bool) -> None:
    async def scenario(world: World) -> None:
        player = Player(world)
        await player.begin()
        for step in steps:
            await player.play(step)
            await player.compare()

    run(scenario, Options(codec=codec))


@pytest.mark.slow
def test_fixed_history_equals_the_model() -> None:
    """Covers every kind of step, on both sealed and growing rows."""
    some: dict[int, Any] = {0: ([1, None, 2], [(1, None), (None, 2)]), 1: ([None], None), 2: ([], [])}
    others: dict[int, Any] = {1: ([None, 1], [(None, None)]), 6: ([0, 0, None], [(0, 1), (1, 1), (None, 2)])}
    removed, put = (FieldOperation.REMOVE, None), (FieldOperation.REPLACE_AT, None)
    play([some, "flush", others, "part", removed, some, "compact", "crash", put, "part", "restart", "part"], codec=True)


@pytest.mark.extended
@settings(max_examples=6, suppress_health_check=[HealthCheck.too_slow])
@given(steps=STEPS, codec=st.booleans())
def test_any_sequence_of_steps_equals_the_model(steps: list[Any], codec: bool) -> None:
    play(steps, codec=codec)


@pytest.mark.slow
def test_indexes_leave_nulls_out() -> None:
    """Covers a vector sub-field, and a sub-field added after the rows were sealed."""
    count, rng = 1200, np.random.default_rng(3)
    vectors = rng.normal(size=(count, 2, 4)).astype("<f4")
    vectors[::3, 0] = vectors[1::5, 1] = np.nan
    shape = FieldSchema(
        0,
        "clips[shape]",
        DataType.ARRAY_OF_VECTOR,
        element_type=DataType.FLOAT_VECTOR,
        nullable=True,
        type_params={**CAPACITY, "dim": "4"},
        element_nullable=True,
    )

    async def scenario(world: World) -> None:
        player = Player(world)
        await player.client.create()
        await player.change(AddStruct(StructSchema(0, "clips", type_params=CAPACITY, nullable=True), (shape,)))
        client = player.client = Client(world, fields=(*FIELDS[:2], TAGS, shape))
        await client.index("clips[shape]", {"index_type": "IVF_FLAT", "metric_type": "L2", "nlist": "4"})
        row = {"vector": [0.0, 0.0], "tags": []}
        await client.insert([{**row, "id": key, "clips[shape]": vectors[key].tobytes()} for key in range(count)])
        await client.flush()
        await player.change(AddPart(END))
        await client.index("clips[end]", {"index_type": "INVERTED"})
        await client.wait_indexed()
        await world.settle()
        params = {"topk": "20", "anns_field": "clips[shape]", "nprobe": "4"}
        found = await client.search((0.0, 0.0, 0.0, 0.0), 20, params=params)
        by_key = SearchRequest(
            collection="c",
            ids=Column(np.array([1])),
            queries=np.empty((0, 0), np.float32),
            query_type=DataType.FLOAT_VECTOR,
            params=params,
        )
        await refused(client.proxy.search(by_key), RequestError, "not supported for search by IDs")
        distances = np.nan_to_num((vectors**2).sum(axis=2), nan=np.inf)
        assert [score for _, score in found] == pytest.approx(np.sort(distances, axis=None)[:20].tolist(), rel=1e-4)
        assert await client.count("array_contains(clips[end], 1)") == 0
        assert await client.count("not array_contains(clips[end], 1) and array_length(clips) == 2") == count

    run(scenario, Options())
