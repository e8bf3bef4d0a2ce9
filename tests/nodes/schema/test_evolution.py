"""Online schema evolution, checked against a dict.

Rows and filter results match the model after any sequence of adding, dropping and retyping fields, toggling the dynamic
field, writes, flushes, compactions, restarts and crashes.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.model.errors import BadParameterError
from elanus.model.requests import AddFieldRequest, AlterPropertiesRequest
from elanus.model.schema import DYNAMIC_FIELD_PROPERTY, FieldSchema
from elanus.model.schema_changes import AddIndexedField, ChangeSchemaRequest, DropField, SchemaChange
from elanus.model.types import DataType
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import ID, VECTOR, Client, refused, run

NAMES: Final = ("a", "b")
KINDS: Final = {
    "number": FieldSchema(0, "", DataType.INT64, nullable=True),
    "seven": FieldSchema(0, "", DataType.INT64, nullable=True, default=7),
    "text": FieldSchema(0, "", DataType.VARCHAR, nullable=True, type_params={"max_length": "9"}),
}
VALUES: Final = st.sampled_from([1, 2, None])
ADDED: Final = st.tuples(st.sampled_from(NAMES), st.sampled_from(sorted(KINDS)), st.booleans())
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("add"), ADDED),
        st.tuples(st.just("drop"), st.sampled_from(NAMES)),
        st.tuples(st.just("write"), st.dictionaries(st.integers(0, 7), VALUES, min_size=1, max_size=4)),
        st.tuples(st.just("change"), st.sampled_from(NAMES)),
        st.tuples(st.sampled_from(["dynamic", "flush", "compact", "restart", "crash"]), st.none()),
    ),
    min_size=3,
    max_size=14,
)


class Player:
    """Applies steps to both the server and a model that holds each row's field values and dynamic keys."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.client = Client(world, fields=(ID, VECTOR))
        self.fields: dict[str, str] = {}
        """The type of each current field."""
        self.rows: dict[int, dict[str, Any]] = {}
        self.undeclared: dict[int, dict[str, Any]] = {}

    def meant(self, name: str, value: int | None) -> Any:
        """Convert a value to the type of the named field."""
        kind = self.fields[name]
        if value is None:
            return 7 if kind == "seven" else None
        return str(value) if kind == "text" else value

    async def play(self, step: str, how: Any) -> None:
        if step in ("restart", "crash"):
            await getattr(self.world, step)()
        elif step in ("flush", "compact"):
            await getattr(self.client, step)()
        else:
            await getattr(self, step)(how)

    async def add(self, how: tuple[str, str, bool]) -> None:
        name, kind, has_index = how
        if name in self.fields:
            return
        field = msgspec.structs.replace(KINDS[kind], name=name)
        if has_index:
            await self._change(AddIndexedField(field=field, index_params={"index_type": "INVERTED"}))
        else:
            await self.client.proxy.add_field(AddFieldRequest(collection="c", field=field))
        self.client.fields = (*self.client.fields, field)
        self.fields[name] = kind
        for row in self.rows.values():
            row[name] = self.meant(name, None)

    async def drop(self, name: str) -> None:
        if name not in self.fields:
            return
        await self._change(DropField(name))
        self.client.fields = tuple(field for field in self.client.fields if field.name != name)
        del self.fields[name]
        for row in self.rows.values():
            del row[name]

    async def _change(self, what: SchemaChange) -> None:
        await self.client.proxy.change_schema(ChangeSchemaRequest(collection="c", change=what))

    async def dynamic(self, _: None) -> None:
        self.client.dynamic = not self.client.dynamic
        properties = {DYNAMIC_FIELD_PROPERTY: str(self.client.dynamic)}
        await self.client.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties))
        self.undeclared = {key: {} for key in self.rows}

    async def write(self, values: dict[int, int | None]) -> None:
        """Write the value under every name that is accepted, as a field or a dynamic key."""
        free = [name for name in NAMES if name not in self.fields] if self.client.dynamic else []
        sent = []
        for key, value in values.items():
            self.undeclared[key] = dict.fromkeys(free, value)
            provided = {name: self.meant(name, value) for name in self.fields}
            self.rows[key] = provided
            sent.append({"id": key, "vector": [0.0, 0.0], **provided, **self.undeclared[key]})
        await self.client.upsert(sent)

    async def change(self, name: str) -> None:
        """Update one field in all rows."""
        if name in self.fields and self.rows:
            value = self.meant(name, 2)
            await self.client.upsert([{"id": key, name: value} for key in self.rows], partial_update=True)
            for row in self.rows.values():
                row[name] = value

    async def compare(self) -> None:
        found = {row.pop("id"): row for row in await self.client.rows("", ("id", *self.fields))}
        assert found == self.rows
        for name in NAMES:
            if name in self.fields:
                two = '"2"' if self.fields[name] == "text" else "2"
                assert await self.client.ids(f"{name} == {two}") == self._keys(self.rows, name, self.meant(name, 2))
                assert await self.client.ids(f"{name} is null") == self._keys(self.rows, name, None)
            elif self.client.dynamic:
                assert await self.client.ids(f"{name} == 2") == self._keys(self.undeclared, name, 2)
            else:
                await refused(self.client.ids(f"{name} == 2"), BadParameterError, name)

    @staticmethod
    def _keys(rows: dict[int, dict[str, Any]], name: str, value: Any) -> list[int]:
        return sorted(key for key, row in rows.items() if row.get(name) == value)


def play(steps: list[tuple[str, Any]], *, codec: bool) -> None:
    async def scenario(world: World) -> None:
        player = Player(world)
        await player.client.create(shard_count=2)
        for step, how in steps:
            await player.play(step, how)
            await player.compare()

    run(scenario, Options(codec=codec))


@pytest.mark.slow
def test_fixed_history_equals_the_model() -> None:
    """Covers every kind of step, on both sealed and growing rows."""
    some, others = {0: 1, 1: 2, 2: None}, {2: 2, 5: 1}
    steps: list[tuple[str, Any]] = [
        ("dynamic", None),
        ("write", some),
        ("flush", None),
        ("add", ("a", "seven", True)),
        ("write", others),
        ("drop", "a"),
        ("crash", None),
        ("add", ("a", "text", False)),
        ("change", "a"),
        ("dynamic", None),
        ("compact", None),
        ("dynamic", None),
        ("write", others),
        ("restart", None),
        ("drop", "a"),
    ]
    play(steps, codec=True)


@pytest.mark.extended
@settings(max_examples=6, suppress_health_check=[HealthCheck.too_slow])
@given(steps=STEPS, codec=st.booleans())
def test_any_sequence_of_steps_equals_the_model(steps: list[tuple[str, Any]], codec: bool) -> None:
    play(steps, codec=codec)
