"""Every analyzer option is used, rejected by name, or logged as ignored; file resources supply dictionaries."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from typing import Any

import pytest
from pymilvus import DataType, MilvusClient, MilvusException
from pymilvus.grpc_gen import milvus_pb2

from elanus.model import types
from elanus.model.schema import FieldSchema
from elanus.text.analyzer import make_analyzer
from elanus.text.errors import AnalyzerError
from elanus.text.fields import field_analyzer
from elanus.text.files import compress_files
from tests.support.servers import LocalServer

FILES = {
    "words.txt": "蓝鲸向量库 1000 n\n\n检索增强\n",
    "stop.txt": "\ufeffthe\r\nof\r\n",
    "parts.txt": "haus\ntür\n",
    "synonyms.txt": "tv, television\n",
}


def remote(file_name: str) -> dict[str, str]:
    return {"type": "remote", "resource_name": file_name.partition(".")[0], "file_name": file_name}


def filtered(**options: Any) -> dict[str, Any]:
    return {"tokenizer": "standard", "filter": [options]}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    started = LocalServer(tmp_path_factory.mktemp("files")).wait_ready()
    (started.folder / "objects" / "dict").mkdir()
    for name, text in FILES.items():
        (started.folder / "objects" / "dict" / name).write_bytes(text.encode())
    yield started
    started.kill()


@pytest.fixture
def client(server: LocalServer) -> MilvusClient:
    made = MilvusClient(server.uri)
    for name in FILES:
        assert add(made, name.partition(".")[0], f"dict/{name}") == ""
    return made


def add(client: MilvusClient, name: str, path: str) -> str:
    """Register a file and return the error message, if any. pymilvus 2.6 has only the bare messages."""
    request = milvus_pb2.AddFileResourceRequest(name=name, path=path)
    return str(client._get_connection()._stub.AddFileResource(request).reason)


def create(client: MilvusClient, name: str, **options: Any) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True, **options)
    client.create_collection(name, schema=schema, index_params=client.prepare_index_params("v"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parameters", "text", "tokens"),
    [
        (
            {"tokenizer": {"type": "jieba", "mode": "exact", "extra_dict_file": remote("words.txt")}},
            "蓝鲸向量库检索增强",
            ["蓝鲸向量库", "检索增强"],
        ),
        (filtered(type="stop", stop_words=["end"], stop_words_file=remote("stop.txt")), "the end of it", ["it"]),
        (filtered(type="decompounder", word_list_file=remote("parts.txt")), "haustür", ["haus", "tür"]),
        (filtered(type="synonym", synonyms_file=remote("synonyms.txt")), "tv", ["tv", "television"]),
    ],
)
def test_files_are_used(client: MilvusClient, parameters: dict[str, Any], text: str, tokens: list[str]) -> None:
    assert client.run_analyzer(text, parameters).tokens == tokens


@pytest.mark.slow
def test_a_field_keeps_its_file_when_the_resource_is_removed(client: MilvusClient) -> None:
    parameters, stub = filtered(type="synonym", synonyms_file=remote("synonyms.txt")), client._get_connection()._stub
    create(client, "shows", enable_match=True, analyzer_params=parameters)
    stub.RemoveFileResource(milvus_pb2.RemoveFileResourceRequest(name="synonyms"))
    listed = stub.ListFileResources(milvus_pb2.ListFileResourcesRequest()).resources
    assert [(one.name, one.path) for one in listed] == [(one, f"dict/{one}.txt") for one in ("parts", "stop", "words")]
    client.insert("shows", [{"id": 1, "v": [1, 2], "text": "television"}, {"id": 2, "v": [1, 2], "text": "radio"}])
    found = client.query("shows", "text_match(text, 'tv')", output_fields=["id"], consistency_level="Strong")
    assert found == [{"id": 1}]
    shown = client.describe_collection("shows")["fields"][2]["params"]
    assert (json.loads(shown["analyzer_params"]), "analyzer_files" in shown) == (parameters, False)
    with pytest.raises(MilvusException, match="file resource synonyms not found"):
        create(client, "later", analyzer_params=parameters)


@pytest.mark.slow
def test_bad_resources_are_rejected(client: MilvusClient) -> None:
    assert "already exists" in add(client, "stop", "dict/parts.txt")
    assert "1 to 255 bytes" in add(client, "", "dict/parts.txt")
    for path in ("dict/none.txt", "dict", "dict/stop.txt/a.txt", "../meta.db", "cluster", "cluster.object"):
        assert "does not exist" in add(client, "other", path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        (filtered(type="synonym", synonyms_file=remote("none.txt")), "file resource none not found"),
        (filtered(type="stop", stop_words_file=remote("stop.csv")), "file_name stop.csv"),
        (filtered(type="stop", stop_words_file={"type": "local", "path": "stop.txt"}), "stop_words_file of type local"),
        (filtered(type="synonym", synonyms_file="synonyms.txt"), "synonyms_file must be"),
        ({"tokenizer": {"type": "lindera", "dict_kind": "ipadic", "mode": "fast"}}, "lindera tokenizer mode"),
        ({"tokenizer": {"type": "lindera", "dict_kind": "ipadic", "download_urls": []}}, "download_urls"),
    ],
)
def test_options_are_checked_at_every_depth(client: MilvusClient, parameters: dict[str, Any], message: str) -> None:
    nested = {"tokenizer": {"type": "language_identifier", "analyzers": {"default": parameters}}}
    for options in (
        {"analyzer_params": parameters},
        {"analyzer_params": nested},
        {"multi_analyzer_params": {"by_field": "text", "analyzers": {"default": nested}}},
    ):
        with pytest.raises(MilvusException, match=message):
            create(client, "rejected", **options)


@pytest.mark.slow
def test_options_that_milvus_ignores_are_logged(client: MilvusClient, server: LocalServer) -> None:
    assert client.run_analyzer("a bb", filtered(type="length", max=1, min=1)).tokens == ["a"]
    assert "min of filter length" in server.errors()


def test_a_file_that_an_earlier_release_ignored_stays_ignored() -> None:
    parameters = json.dumps(filtered(type="synonym", synonyms_file=remote("none.txt")))
    assert field_analyzer(
        FieldSchema(101, "text", types.DataType.VARCHAR, type_params={"analyzer_params": parameters})
    ).terms("tv") == ["tv"]


def test_files_must_be_utf8_and_fit_the_schema() -> None:
    with pytest.raises(AnalyzerError, match="words is not UTF-8 at byte 3"):
        compress_files({"words": "café".encode("cp1252")})
    with pytest.raises(AnalyzerError, match="may have 448 KiB"):
        compress_files({"words": random.Random(0).randbytes(400_000).hex().encode()})


@pytest.mark.slow
def test_languages_are_named_as_milvus_names_them() -> None:
    analyzers = {"default": {}, "English": {"type": "english"}, "zh": {"tokenizer": "jieba"}}
    tokenizer = {"type": "language_identifier", "analyzers": analyzers, "mapping": {"Mandarin": "zh"}}
    analyzer = make_analyzer({"tokenizer": tokenizer})
    assert analyzer.terms("This test is running in English") == ["test", "run", "english"]
    assert analyzer.terms("测试中文文本") == ["测试", "中文", "文本"]


@pytest.mark.slow
def test_the_extended_jieba_dictionary_knows_traditional_chinese() -> None:
    tokenizer = {"type": "jieba", "dict": ["_extend_default_", "藍鯨庫"], "mode": "exact", "hmm": False}
    assert make_analyzer({"tokenizer": tokenizer}).terms("我們學習電腦藍鯨庫") == ["我們", "學習", "電腦", "藍鯨庫"]


@pytest.mark.slow
def test_lindera_decomposes_compounds() -> None:
    def terms(mode: str) -> list[str]:
        return make_analyzer({"tokenizer": {"type": "lindera", "dict_kind": "ipadic", "mode": mode}}).terms(
            "関西国際空港限定"
        )

    assert (terms("normal"), terms("decompose")) == (["関西国際空港", "限定"], ["関西", "国際", "空港", "限定"])
