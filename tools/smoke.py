"""Use every feature that depends on a library once: `python tools/smoke.py`, in an empty working directory.

It needs only Elanus and its extras, so that `check_environments.py` can run it with any versions of them. Of the
clients for Kafka, Pulsar, object stores and model hubs, it checks only that they accept our options.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
import time
import traceback
import urllib.request
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pyarrow as pa
import tiny_models
import tiny_pdf
from pymilvus import AnnSearchRequest, DataType, Function, FunctionType, MilvusClient, RRFRanker

import elanus
from elanus.base.runtime.system import real_runtime
from elanus.functions.compiled import minhash
from elanus.functions.encoders.encoder import load_encoder
from elanus.functions.encoders.model_files import fetch_model
from elanus.objects.remote import Location, connect_library
from elanus.wal.mq.kafka import KafkaBroker, KafkaLocation
from elanus.wal.mq.pulsar import PulsarBroker
from elanus.wal.mq.pulsar_settings import PulsarLocation

ROWS, DIMENSION = 1100, 16
"""Enough rows for a segment to get index files."""
PASSWORD = "smoke-password"
TOKEN = f"root:{PASSWORD}"
VECTORS = np.random.default_rng(0).normal(size=(ROWS, DIMENSION)).astype(np.float32)
DENSE_INDEXES: dict[str, dict[str, Any]] = {
    "HNSW": {"M": 8, "efConstruction": 32},
    "HNSW_SQ": {"M": 8, "efConstruction": 32},
    "HNSW_PQ": {"M": 8, "efConstruction": 32, "m": 8, "nbits": 4},
    "HNSW_PRQ": {"M": 8, "efConstruction": 32, "m": 2, "nbits": 4},
    "IVF_FLAT": {"nlist": 4},
    "IVF_SQ8": {"nlist": 4},
    "IVF_PQ": {"nlist": 4, "m": 8, "nbits": 4},
    "IVF_RABITQ": {"nlist": 4},
    "SCANN": {"nlist": 4},
}
"""DISKANN is left out: it needs only numba, and compiling its kernels takes a minute. `compiled_kernel` tries numba."""
BINARY_INDEXES: dict[str, dict[str, Any]] = {"BIN_IVF_FLAT": {"nlist": 4}, "HNSW": {"M": 8, "efConstruction": 32}}
SCALAR_INDEXES = {"number": "STL_SORT", "tags": "INVERTED", "label": "NGRAM", "place": "RTREE"}
FILTERS = {
    'id in ["k7", "k8", "none"]': 2,
    "number < 10": 10,
    'label like "label-109%"': 11,
    'label like "%l-1099%"': 1,
    'label >= "label-999"': 1,
    'array_contains(tags, "t3")': 110,
    'extra["even"] == true': 550,
    'text_match(text, "w7")': 1,
    'phrase_match(text, "kite w7")': 1,
    'st_within(place, "POLYGON((-1 -1, 2.5 -1, 2.5 1, -1 1, -1 -1))")': 3,
}
LANGUAGES = {"default": {"tokenizer": "whitespace"}, "English": {"type": "english"}}
ANALYZERS = [
    ({"type": "english"}, "The running kites", "kite"),
    ({"tokenizer": {"type": "jieba", "dict": ["_extend_default_"]}}, "中文测试", "测试"),
    ({"tokenizer": "icu"}, "中文 a", "中文"),
    ({"tokenizer": {"type": "lindera", "dict_kind": "ipadic"}}, "東京の空", "東京"),
    ({"tokenizer": "jieba", "filter": ["pinyin"]}, "中文", "zhong"),
    ({"type": "arabic", "stop_words": ["_thai_"]}, "kite", "kite"),
    ({"tokenizer": "standard", "filter": [{"type": "regex", "expr": "^k"}]}, "a kite", "kite"),
    ({"tokenizer": {"type": "language_identifier", "analyzers": LANGUAGES}}, "The kites are flying over us", "kite"),
    (
        {"tokenizer": {"type": "language_identifier", "identifier": "lingua", "analyzers": LANGUAGES}},
        "Καλημέρα κόσμε",
        "κόσμε",
    ),
]


def expect(found: object, requested: object, what: object = "") -> None:
    if found != requested:
        raise AssertionError(f"{what}: {found!r} instead of {requested!r}")


def count(client: MilvusClient, name: str, condition: str = "") -> int:
    return int(client.query(name, condition, output_fields=["count(*)"], consistency_level="Strong")[0]["count(*)"])


def index(client: MilvusClient, name: str, field: str, kind: str, **options: Any) -> None:
    """Build an index, and wait until it is built."""
    indexes = client.prepare_index_params()
    indexes.add_index(field, kind, field, **options)
    client.create_index(name, indexes, sync=False)
    for _ in range(2400):
        described = client.describe_index(name, field)
        if described["state"] == "Failed" or described["indexed_rows"] == described["total_rows"]:
            break
        time.sleep(0.05)
    expect(described["state"], "Finished", f"{kind} on {field}")


def command(*words: str) -> None:
    subprocess.run([sys.executable, "-m", "elanus", *words], check=True, stdout=subprocess.DEVNULL)


def filters_and_text(client: MilvusClient, uri: str) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.VARCHAR, is_primary=True, max_length=16)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
    schema.add_field("number", DataType.INT64, nullable=True)
    schema.add_field("label", DataType.VARCHAR, max_length=32)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.VARCHAR, max_capacity=2, max_length=8)
    schema.add_field("extra", DataType.JSON)
    schema.add_field("place", DataType.GEOMETRY)
    schema.add_field("text", DataType.VARCHAR, max_length=64, enable_analyzer=True, enable_match=True)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
    client.create_collection("mixed", schema=schema, consistency_level="Strong")
    index(client, "mixed", "vector", "AUTOINDEX", metric_type="L2")
    index(client, "mixed", "words", "SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.load_collection("mixed")
    rows = [
        {"id": f"k{n}", "vector": VECTORS[n], "number": n, "label": f"label-{n}", "tags": [f"t{n % 10}"]}
        | {"extra": {"even": n % 2 == 0}, "place": f"POINT({n} 0)", "text": f"kite w{n}"}
        for n in range(ROWS)
    ]
    client.insert("mixed", rows)

    def read() -> None:
        for condition, matches in FILTERS.items():
            expect(count(client, "mixed", condition), matches, condition)
        expect(client.search("mixed", ["w7"], anns_field="words", limit=1)[0][0]["id"], "k7", "BM25")
        both = [AnnSearchRequest(["w7"], "words", {}, 5), AnnSearchRequest([VECTORS[7]], "vector", {}, 5)]
        expect(client.hybrid_search("mixed", both, RRFRanker(), limit=1)[0][0]["id"], "k7", "hybrid search")
        groups = client.search("mixed", [VECTORS[7]], anns_field="vector", limit=3, group_by_field="label")
        expect(groups[0][0]["id"], "k7", "grouping")

    read()
    client.flush("mixed")
    for field, kind in SCALAR_INDEXES.items():
        index(client, "mixed", field, kind, params={"min_gram": 2, "max_gram": 3} if kind == "NGRAM" else {})
    client.upsert("mixed", rows[:40])
    read()
    client.delete("mixed", ids=["k1"])
    expect(count(client, "mixed"), ROWS - 1, "delete")


def vector_indexes(client: MilvusClient, uri: str) -> None:
    bits = [row.tobytes() for row in np.packbits(np.hstack([VECTORS > 0, VECTORS > 0.7]), axis=1)]
    for name, kind, dimension, vectors, metric, indexes in (
        ("dense", DataType.FLOAT_VECTOR, DIMENSION, VECTORS, "L2", DENSE_INDEXES),
        ("binary", DataType.BINARY_VECTOR, 2 * DIMENSION, bits, "HAMMING", BINARY_INDEXES),
    ):
        schema = client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", kind, dim=dimension)
        client.create_collection(name, schema=schema)
        client.insert(name, [{"id": n, "vector": vector} for n, vector in enumerate(vectors)])
        client.flush(name)
        for index_type, params in indexes.items():
            client.release_collection(name)
            for old in client.list_indexes(name):
                client.drop_index(name, old)
            index(client, name, "vector", index_type, metric_type=metric, params=params)
            client.load_collection(name)
            for condition in ("", "id != 8"):
                hits = client.search(name, [vectors[7]], condition, limit=20)[0]
                expect(7 in [hit["id"] for hit in hits], True, index_type)


def analyzers(client: MilvusClient, uri: str) -> None:
    for params, text, token in ANALYZERS:
        expect(token in client.run_analyzer(text, params).tokens, True, params)


def rest(client: MilvusClient, uri: str) -> None:
    body = json.dumps({"collectionName": "dense", "data": [VECTORS[7].tolist()], "limit": 1}).encode()
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    with urllib.request.urlopen(
        urllib.request.Request(f"{uri}/v2/vectordb/entities/search", body, headers)
    ) as response:
        expect(int(json.load(response)["data"][0]["id"]), 7)


def tables(client: MilvusClient, uri: str) -> None:
    table = pa.table({"id": [1, 2], "name": ["größe", "b"], "vector": [[1.0, 0.5], [0.5, 1.0]]})
    client.create_collection("table", 2, consistency_level="Strong")
    elanus.write(client, "table", table)
    expect(elanus.read(client, "table").read_all().num_rows, 2, "elanus.read")
    workbook = openpyxl.Workbook()
    for row in (("id", "name", "vector"), (1, "größe", "[1.0, 0.5]"), (2, "b", "[0.5, 1.0]")):
        workbook.active.append(row)
    workbook.save("table.xlsx")
    for ending in ("csv", "jsonl", "parquet"):
        command("export", "table", f"table.{ending}", "--from", uri, "--token", TOKEN)
    for ending in ("csv", "jsonl", "parquet", "xlsx"):
        command("import", f"table.{ending}", "--to", uri, "--token", TOKEN, "--into", ending, "--yes")
        expect(count(client, ending, 'name == "größe"'), 1, ending)


def backup(client: MilvusClient, uri: str) -> None:
    command("backup", "backups", "--from", uri, "--token", TOKEN, "--keep", "1")
    client.drop_collection("dense")
    command("restore", "backups", "--to", uri, "--token", TOKEN, "--collection", "dense")
    client.load_collection("dense")
    expect(count(client, "dense"), ROWS)


def compiled_kernel(client: MilvusClient, uri: str) -> None:
    numbers = np.arange(1, 9, dtype=np.uint64)
    arguments = (numbers, np.array([0, 3, 8]), minhash.Permutations(numbers << np.uint64(50), numbers))
    expect(minhash.minhash_signatures(*arguments).tolist(), minhash.minhash_signatures_numpy(*arguments).tolist())


def external_clients(client: MilvusClient, uri: str) -> None:
    """Create each client with our options. None of them sends a request."""

    async def create() -> None:
        runtime = real_runtime(print)
        KafkaBroker(runtime, KafkaLocation(servers="", prefix="p")).take_consumer().close()
        service = uri.replace("http", "pulsar")
        PulsarBroker(runtime, PulsarLocation(service_url=service, admin_url=uri, namespace="a/b", prefix="p"))
        runtime.close()

    asyncio.run(create())
    options = {"endpoint": uri, "region": "local", "access_key_id": "a", "secret_access_key": "b"}
    connect_library(Location(scheme="s3", bucket="bucket", options=options))
    for module in ("google.auth.transport.urllib3", "google.oauth2.service_account", "huggingface_hub.file_download"):
        import_module(module)


def local_models(client: MilvusClient, uri: str) -> None:
    directory = Path("model").absolute()
    table = tiny_models.write_lookup(directory)
    vector = load_encoder(fetch_model(str(directory))).embed(["Kite", "owl " * 99])[0]
    tokens = [tiny_models.WORDS.index(word) for word in ("[CLS]", "kite", "[SEP]")]
    expect(np.allclose(vector, table[tokens].mean(axis=0), atol=1e-5), True, "the ONNX model's vector")


def documents(client: MilvusClient, uri: str) -> None:
    Path("notes").mkdir()
    Path("notes/kite.md").write_text("# Kite\n\n" + "kite " * 99)
    Path("notes/bread.html").write_text("<nav>Home</nav><h1>Bread</h1>\n<p>It needs <b>flour</b>.</p>")
    tiny_pdf.write_pdf(Path("notes/owl.pdf"), [[], ["Owl", "It hunts."]], {"Owl": 1})
    Path("notes/lease.rtf").write_text(r"{\rtf1\ansi Feed the alpaca.\par}")
    tiny_models.write_lookup(Path("notes-model"))
    command("import", "notes", "--to", uri, "--token", TOKEN, "--model", "notes-model", "--yes")
    expect(count(client, "notes", 'heading == "Kite"') > 3, True, "Markdown")
    expect(count(client, "notes", r'text == "Bread\n\nIt needs flour." and line == 2'), 1, "HTML")
    expect(count(client, "notes", 'heading == "owl > Owl" and page == 2'), 1, "PDF")
    expect(count(client, "notes", r'text == "lease\n\nFeed the alpaca."'), 1, "an office file")
    command("search", "notes", "owl", "--from", uri, "--token", TOKEN)


@contextlib.contextmanager
def server() -> Iterator[str]:
    """Run a server with access control, and yield its URI."""
    flags = ["--data", "data", "--port", "0", "--metrics-port", "-1", "--processes", "1", "--log-level", "warning"]
    flags += ["--set", f"models.allowed={Path('notes-model').absolute()}"]
    with subprocess.Popen(
        [sys.executable, "-m", "elanus", "serve", "--access", *flags],
        env=os.environ | {"ELANUS_ROOT_PASSWORD": PASSWORD},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", process.stdout.readline())
            if address is None:
                raise SystemExit("the server did not start")
            yield f"http://{address[0]}"
        finally:
            process.terminate()
    expect(process.returncode, 0, "the server's exit code")


def main() -> None:
    print(", ".join(f"{name} {version(name)}" for name in ("pymilvus", "pyarrow", "faiss-cpu", "numpy", "grpcio")))
    failed = []
    with server() as uri:
        client = MilvusClient(uri, token=TOKEN)
        for step in (
            filters_and_text,
            vector_indexes,
            analyzers,
            rest,
            tables,
            backup,
            compiled_kernel,
            local_models,
            documents,
            external_clients,
        ):
            try:
                step(client, uri)
                print(f"ok {step.__name__}")
            except Exception:
                traceback.print_exc()
                failed.append(step.__name__)
        client.close()
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
