"""A copy, and the import of an export, write what a collection has stored, whatever its history."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import DataType, FieldSchema, Function, FunctionType, MilvusClient

import elanus
from elanus.exchange.client import MilvusServer
from elanus.exchange.copying import CollectionCopy
from elanus.exchange.tables import supplied_fields
from elanus.wire.proto.messages import messages
from tests.exchange.test_commands import run
from tests.support.model_servers import DIMENSION, TEI, ModelServer, direction
from tests.support.servers import LocalServer

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.filterwarnings("ignore:`MilvusClient")]
TEXTS = ["a long first text", "", "short"]


class Sites(NamedTuple):
    source: MilvusClient
    target: MilvusClient
    source_uri: str
    target_uri: str
    model: ModelServer

    def embed(self, output: str) -> Function:
        params = {"provider": "tei", "endpoint": self.model.origin}
        return Function(f"fill_{output}", FunctionType.TEXTEMBEDDING, ["text"], [output], params=params)


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    model = ModelServer(TEI)
    flags = ("--set", f"models.addresses={model.origin}")
    servers = [LocalServer(tmp_path_factory.mktemp("data"), *flags) for _ in range(2)]
    uris = [server.wait_ready().uri for server in servers]
    with closing(MilvusClient(uris[0])) as source, closing(MilvusClient(uris[1])) as target:
        yield Sites(source, target, *uris, model)
    for server in servers:
        server.kill()
    model.close()


def create(client: MilvusClient, name: str, texts: list[str] = TEXTS) -> None:
    part = client.create_struct_field_schema()
    part.add_field("label", DataType.VARCHAR, max_length=9)
    part.add_field("page", DataType.INT64)
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True, auto_id=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True)
    schema.add_field("meta", DataType.JSON)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.VARCHAR, max_length=9, max_capacity=4)
    schema.add_field("parts", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=part, max_capacity=4)
    indexes = client.prepare_index_params("vector")
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong")
    row = {"vector": [1, 2], "meta": {"year": 1}, "tags": ["one", "two"], "parts": [{"label": "abc", "page": 1}] * 3}
    client.insert(name, [row | {"text": text, "color": "red", "size": 3} for text in texts])


def add_embedding(sites: Sites, client: MilvusClient, name: str, output: str = "second") -> None:
    client.add_collection_field(name, output, DataType.FLOAT_VECTOR, dim=DIMENSION, nullable=True)
    client.add_collection_function(name, sites.embed(output))
    client.create_index(name, client.prepare_index_params(output, metric_type="L2"))


def add_color(client: MilvusClient, name: str) -> None:
    client.add_collection_field(name, "color", DataType.INT64, nullable=True)


def changes_of(sites: Sites, name: str) -> list[Callable[[], Any]]:
    client = sites.source

    def index(field: str, **params: str) -> None:
        client.create_index(name, client.prepare_index_params(field, index_type="INVERTED", params=params))

    def add_bm25() -> None:
        function = Function("bm25", FunctionType.BM25, ["text"], ["words"])
        indexes = client.prepare_index_params("words", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
        client.add_function_field(name, FieldSchema("words", DataType.SPARSE_FLOAT_VECTOR), function, indexes)

    def add_struct() -> None:
        part = client.create_struct_field_schema()
        part.add_field("rank", DataType.INT64)
        client.add_collection_struct_field(name, "later", part, 2, nullable=True)

    def add_default() -> None:
        options = {"max_length": 20, "nullable": True, "default_value": "a long default"}
        client.add_collection_field(name, "note", DataType.VARCHAR, **options)

    return [
        lambda: index("meta", json_path='meta["year"]', json_cast_type="DOUBLE"),
        lambda: index("size", json_cast_type="DOUBLE"),
        lambda: (index("color", json_cast_type="VARCHAR"), add_color(client, name)),
        lambda: add_embedding(sites, client, name),
        lambda: (add_embedding(sites, client, name, "third"), client.drop_collection_function(name, "fill_third")),
        add_bm25,
        add_struct,
        add_default,
        lambda: client.add_collection_field(name, "unindexed", DataType.FLOAT_VECTOR, dim=2, nullable=True),
        lambda: client.alter_collection_field(name, "text", {"max_length": 5}),
        lambda: client.alter_collection_field(name, "parts", {"max_capacity": 1}),
        lambda: client.alter_collection_field(name, "parts[label]", {"max_length": 1}),
        lambda: client.alter_collection_field(name, "tags", {"max_length": 1, "max_capacity": 1}),
        lambda: client.alter_collection_properties(name, {"collection.insertRate.max.mb": "0"}),
        lambda: client.alter_collection_properties(name, {"allow_insert_auto_id": "false"}),
    ]


def rows_of(client: MilvusClient, name: str) -> list[dict[str, Any]]:
    """Return the rows as clients see them: without the dynamic keys that a field hides."""
    rows = elanus.read(client, name).read_all().to_pylist()
    return [json.loads(row.pop("$meta", None) or "{}") | row for row in rows]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(8))
def test_copy_takes_every_history(sites: Sites, seed: int) -> None:
    name, source, target = f"history{seed}", sites.source, sites.target
    create(source, name)
    changes = changes_of(sites, name)
    for change in random.Random(seed).sample(changes, len(changes) if seed % 4 == 0 else 6):
        change()
    if MilvusServer(source).describe(name)[0].field("note"):  # Last, since the server then refuses further fields.
        source.alter_collection_field(name, "note", {"max_length": 2})
    expected = rows_of(source, name)
    if seed % 2:
        source.release_collection(name)
    sites.model.calls.clear()
    for _ in range(2):  # The second run compares.
        assert CollectionCopy(source, target, name, name).run(lambda _: None)[:2] == (3, 3)
    assert not sites.model.calls
    assert MilvusServer(target).describe(name)[0] == MilvusServer(source).describe(name)[0]
    assert target.describe_collection(name)["properties"] == source.describe_collection(name)["properties"]
    assert set(target.list_indexes(name)) == set(source.list_indexes(name)) - {"$meta/color"}
    target.load_collection(name, load_fields=["id", "vector"])
    assert rows_of(target, name) == expected


@pytest.fixture(scope="module")
def exported(sites: Sites) -> list[dict[str, Any]]:
    """The rows of the collection `exported`, with automatic keys, a hidden dynamic key and a null embedding."""
    create(sites.source, "exported")
    add_color(sites.source, "exported")
    add_embedding(sites, sites.source, "exported")
    return rows_of(sites.source, "exported")


def export(sites: Sites, path: Path, capsys: Any, *options: str) -> str:
    run(capsys, "export", "exported", str(path), "--from", sites.source_uri, *options)
    return str(path)


def create_empty(sites: Sites, name: str) -> None:
    create(sites.target, name, [])
    add_color(sites.target, name)
    add_embedding(sites, sites.target, name)
    sites.model.calls.clear()


def test_import_of_an_export_keeps_keys_nulls_and_embeddings(
    sites: Sites, exported: list[dict[str, Any]], tmp_path: Path, capsys: Any
) -> None:
    create_empty(sites, "same")
    properties = sites.target.describe_collection("same")["properties"]
    path = export(sites, tmp_path / "rows.parquet", capsys)
    words = ("import", path, "--to", sites.target_uri, "--into", "same", "--yes", "--no-wait")
    for flags in ((), ("--keep-keys",)):
        run(capsys, *words, *flags)
        assert rows_of(sites.target, "same") == exported and not sites.model.calls
    assert sites.target.query("same", "", ["count(*)"]) == [{"count(*)": 3}]
    assert sites.target.describe_collection("same")["properties"] == properties

    table = pq.read_table(path)
    edited = table.set_column(table.schema.get_field_index("text"), "text", pa.array(["x", "y", "z"]))
    pq.write_table(edited.replace_schema_metadata(pq.read_metadata(path).metadata), path)
    notes, _ = run(capsys, *words, "--keep-keys")
    assert "second is computed again" in notes
    assert [row["second"] for row in rows_of(sites.target, "same")] == [direction(text).tolist() for text in "xyz"]


@pytest.mark.parametrize("ending", ["parquet", "csv"])
def test_new_collection_keeps_null_vectors(
    sites: Sites, exported: list[dict[str, Any]], tmp_path: Path, capsys: Any, ending: str
) -> None:
    path = export(sites, tmp_path / f"{ending}.{ending}", capsys)
    run(capsys, "import", path, "--to", sites.target_uri, "--yes", "--no-wait")
    picked = ("id", "text", "color", "size", "second")
    assert [[row[name] for name in picked] for row in rows_of(sites.target, ending)] == [
        [row[name] for name in picked] for row in exported
    ]


def test_keys_of_another_file_are_kept_only_if_allowed(
    sites: Sites, exported: list[dict[str, Any]], tmp_path: Path, capsys: Any
) -> None:
    create_empty(sites, "lines")
    path = export(sites, tmp_path / "lines.jsonl", capsys, "--filter", "text != ''")
    words = ("import", path, "--to", sites.target_uri, "--yes", "--no-wait")
    notes, _ = run(capsys, *words, "--dry-run")
    assert "added, with new keys" in notes and "keys in id are not kept" in notes and "has no field" not in notes
    sites.target.alter_collection_properties("lines", {"allow_insert_auto_id": "true"})
    assert "rows with the same keys are replaced" in run(capsys, *words)[0]
    assert rows_of(sites.target, "lines") == [row for row in exported if row["text"]]


def test_import_that_may_not_alter_the_collection_says_so(
    sites: Sites, exported: list[dict[str, Any]], tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_empty(sites, "plain")
    path = export(sites, tmp_path / "plain.parquet", capsys, "--filter", "text != ''")
    monkeypatch.setattr(supplied_fields, "probe_options", lambda *_: supplied_fields.Support.DENIED)
    notes, _ = run(capsys, "import", path, "--to", sites.target_uri, "--yes", "--no-wait")
    assert "keys in id are not kept" in notes and "second is computed again" in notes
    assert [row["second"] for row in rows_of(sites.target, "plain")] == [
        row["second"] for row in exported if row["text"]
    ]


def test_copy_omits_the_key_of_a_provider(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    create(sites.source, "keyed")
    add_embedding(sites, sites.source, "keyed")
    call = MilvusServer.call

    def describe_with_key(server: MilvusServer, method: str, request: bytes, **options: Any) -> bytes:
        reply = call(server, method, request, **options)
        if method != "DescribeCollection" or server._client is not sites.source:
            return reply
        described = messages().DescribeCollectionResponse.FromString(reply)
        described.schema.functions[0].params.add(key="api_key", value="***")
        return bytes(described.SerializeToString())

    monkeypatch.setattr(MilvusServer, "call", describe_with_key)
    copy = CollectionCopy(sites.source, sites.target, "keyed", "keyed")
    assert copy.run(lambda _: None).target == 3 and "without the key in its api_key" in copy.notes[0]
    assert "api_key" not in sites.target.describe_collection("keyed")["functions"][0]["params"]
