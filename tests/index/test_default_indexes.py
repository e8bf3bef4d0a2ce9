"""Default indexes change no result, whatever types the documents mix, and cover a bounded set of fields and paths."""

import random
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.expr import evaluate, parse_filter
from elanus.expr.execution import index_lookup, json_shredding
from elanus.expr.operators.geometry import shape_of
from elanus.index.registry import build_scalar, load_scalar
from elanus.index.scalars import default_indexes, rtree
from elanus.index.scalars.default_indexes import FIELDS_MAX, LABEL, PATHS_MAX, choose_paths, define_default_indexes
from elanus.index.scalars.json_index import build_path_index
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import IndexFile
from elanus.model.types import DataType
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.sealed import BuiltScalar, SealedSegment
from elanus.testing.harness.standalone import World
from tests.expr.mixed_documents import META, SCHEMA, build_batch, draw_case, draw_documents
from tests.expr.test_set_operations import seal
from tests.nodes.node_calls import FIELDS, Client, row, run
from tests.nodes.test_documents import read_manifest


def seal_twice(documents: list[Any]) -> tuple[SealedSegment, SealedSegment]:
    """Return a segment of the documents without an index, and one with the default index."""
    plain, indexed = (seal(build_batch(documents), SCHEMA) for _ in range(2))
    (definition,) = define_default_indexes(SCHEMA, (), {})
    index = load_scalar("INVERTED", memoryview(b"".join(build_scalar(definition, META, plain.column(101)))))
    indexed.scalar_indexes = (BuiltScalar(IndexFile(1, 101, "INVERTED", "", plain.entry.scalars), ResidentFile(index)),)
    return plain, indexed


@pytest.mark.parametrize("seed", range(4))
def test_results_are_those_of_python(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_shredding, "BLOCK_BYTES", 30_000)
    rng = random.Random(seed)
    documents = [*draw_documents(rng, 200), {"rare": 1}]
    plain, indexed = seal_twice(documents)
    trace: list[str] = []
    for case in (draw_case(rng) for _ in range(100)):
        mask = evaluate(parse_filter(case.text, SCHEMA), indexed, trace=trace)
        assert mask.tolist() == case.expected(documents), case.text
    assert trace.count(LABEL) > 30 and "scan" in trace
    for name in ("meta", 'meta["a"]', 'meta["a"]["b"]', 'meta["a"][0]', 'meta["rare"]'):
        for text in ('exists {}["b"]', "not ({} > 0.5)", '{} < "é"', "{} not in []", "{} != [1]", "{} is null"):
            filter_ = parse_filter(text.format(name), SCHEMA)
            assert np.array_equal(evaluate(filter_, indexed), evaluate(filter_, plain)), filter_.text


@pytest.mark.parametrize("seed", range(3))
def test_a_list_of_floats_and_large_integers_matches_what_its_members_match(seed: int) -> None:
    rng = random.Random(seed)
    large = [sign * (base + step) for sign in (1, -1) for base in (2**53, 2**62) for step in (-1, 0, 1, 2)]
    numbers = [*large, *map(float, large), 2**63 - 1, 1, 1.0, 1.5]
    plain, indexed = seal_twice([{"a": number} for number in numbers] * 4)
    for _ in range(25):
        members = [1.5, rng.choice(large), *rng.sample(numbers, rng.randrange(4))]
        rng.shuffle(members)
        expected = np.any([evaluate(parse_filter(f"meta['a'] == {one!r}", SCHEMA), plain) for one in members], axis=0)
        for segment in (plain, indexed):
            for text in (f"meta['a'] in {members}", "meta['a'] in {members}", f"meta['a'] in {members} or id < 0"):
                filter_ = parse_filter(text, SCHEMA, {"members": members})
                assert np.array_equal(evaluate(filter_, segment), expected), text
            assert np.array_equal(evaluate(parse_filter(f"meta['a'] not in {members}", SCHEMA), segment), ~expected)


def test_only_frequent_paths_with_short_values_are_chosen() -> None:
    documents = [{"user": {"id": row}, "body": "é" * 99, f"key {row}": 1, "list": [0.5] * 200} for row in range(100)]
    assert choose_paths(build_batch(documents).columns[101]) == [("user", "id")]
    many = [{f"{key:02d}": 1 for key in range(row)} for row in range(100)]
    assert choose_paths(build_batch(many).columns[101]) == [(f"{key:02d}",) for key in range(PATHS_MAX)]


def test_fields_are_limited_and_not_indexed_twice() -> None:
    strings = [FieldSchema(200 + number, f"s{number}", DataType.VARCHAR) for number in range(40)]
    schema = CollectionSchema("c", (SCHEMA.primary, *strings, META))
    by_path = IndexDefinition(1, "a", 101, "meta", {"json_cast_type": "JSON", "json_path": 'meta["a"]'})
    definitions = define_default_indexes(schema, (by_path, IndexDefinition(2, "b", 200, "s0", {})), {})
    assert [definition.field_id for definition in definitions] == [101, *range(201, 200 + FIELDS_MAX)]
    assert not define_default_indexes(SCHEMA, (IndexDefinition(1, "a", 101, "meta", {"json_cast_type": "json"}),), {})


def test_places_and_integers_displace_no_other_field() -> None:
    kinds = [DataType.INT8, DataType.GEOMETRY, DataType.DOUBLE, *[DataType.VARCHAR] * (FIELDS_MAX - 2), DataType.JSON]
    fields = [FieldSchema(200 + number, f"f{number}", kind) for number, kind in enumerate(kinds)]
    for stop, last_ids in ((len(fields), [201]), (-1, [201, 200])):
        definitions = define_default_indexes(CollectionSchema("c", (SCHEMA.primary, *fields[:stop])), (), {})
        assert len(definitions) == FIELDS_MAX
        assert [definition.field_id for definition in definitions[-len(last_ids) :]] == last_ids


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_places_and_integers_are_indexed_until_turned_off(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, row_count = random.Random(seed), 1100
    monkeypatch.setattr(default_indexes, "ROWS_MIN", row_count)
    monkeypatch.setattr(rtree, "_DECODED_AT_ONCE", 300)
    points = [(rng.choice([-179.9, 0, 179.9]), rng.uniform(-90, 90)) for _ in range(row_count)]
    places = [
        rng.choice([f"POINT ({x} {y})", f"LINESTRING ({x} {y}, {x} {0.99 * y})", "POINT EMPTY", None])
        for x, y in points
    ]
    places = [text and shape_of(text) for text in places]
    sellers = [rng.choice([None, rng.randrange(-128, 128)]) for _ in range(row_count)]
    filters = [
        text.format(x=x, y=y, seller=rng.randrange(-128, 128))
        for x, y in rng.sample(points, 2)
        for text in (
            "st_dwithin(place, 'POINT ({x} {y})', 300000)",
            "not st_intersects(place, 'LINESTRING (-180 {y}, 180 {y})')",
            "seller in [{seller}, 0, 1000]",
            "seller != {seller} and seller > 120",
        )
    ]
    fields = (
        FieldSchema(0, "place", DataType.GEOMETRY, nullable=True),
        FieldSchema(0, "seller", DataType.INT8, nullable=True),
    )

    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, *fields))
        await client.create()
        await client.insert([row(key, place=places[key], seller=sellers[key]) for key in range(row_count)])
        expected = [await client.ids(text) for text in filters]
        await client.flush()
        for rows_min, is_enabled, names in (
            (2000, "true", {"place"}),
            (1, "true", {"place", "seller"}),
            (1, "false", set()),
        ):
            monkeypatch.setattr(default_indexes, "INTEGER_ROWS_MIN", rows_min)
            properties = {"default_indexes.enabled": is_enabled}
            await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties))
            await world.restart()
            await world.settle()
            schema = (await world.proxy.describe_collection(CollectionRequest(collection="c"))).schema
            (entry,) = (await read_manifest(world)).segments
            indexed_ids = {index.field_id for index in entry.indexes}
            assert {field.name for field in schema.fields[-2:] if field.field_id in indexed_ids} == names
            with patch.object(index_lookup, "INDEXED") as lookups:
                assert [await client.ids(text) for text in filters] == expected
            assert lookups.inc.call_count >= 2 * len(names)

    run(scenario)


@pytest.mark.parametrize(
    "odd", [b"null", b"[1]", b'"a"', b'{"a":1e999}', b'{"z":"\\ud800","a":{"b":2}}', b'{"a":1,"a":2}']
)
def test_paths_that_are_decoded_together_have_the_values_of_each_alone(
    odd: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    documents = [*map(msgspec.json.encode, draw_documents(random.Random(1), 100)), odd, b'{"\\"":1}']
    column = Column(pa.array(documents, pa.large_binary()))
    paths = [("a",), ("a", "b"), ("a", 0), ("b", "a", "b"), ('"',), (0,), ()]
    expected = [[json_shredding._walk(document, path) for document in documents] for path in paths]
    monkeypatch.setattr(json_shredding, "DECODED_BYTES_MAX", 300)
    for start in range(len(paths)):
        for stop in range(start + 1, len(paths) + 1):
            assert list(json_shredding.decode_paths(column, paths[start:stop])) == expected[start:stop]


def test_a_path_is_decoded_without_its_siblings() -> None:
    column = Column(pa.array([b'{"meta":{"source":"a","floats":[1e999],"page":2}}'], pa.large_binary()))
    with patch.object(json_shredding, "_walk_all", side_effect=AssertionError("msgspec has met the large number")):
        assert list(json_shredding.decode_paths(column, [("meta", "source"), ("meta", "page")])) == [["a"], [2]]


def test_a_json_index_reads_its_text_once_and_in_short_calls() -> None:
    documents = [msgspec.json.encode({f"key {key}": f"{row:036}" for key in range(20)}) for row in range(3000)]
    column = Column(pa.array(documents, pa.large_binary()))
    paths = choose_paths(column)
    with patch.object(json_shredding, "_join_documents", side_effect=json_shredding._join_documents) as join:
        build_path_index(LABEL, column, paths)
    sizes = [call.args[0].nbytes for call in join.call_args_list]
    assert len(paths) == 20 and sum(sizes) < 1.1 * column.nbytes
    assert max(sizes) < 1.2 * json_shredding.DECODED_BYTES_MAX
