"""Inserts, upserts, scans and exports, beside LanceDB. REST's are beside msgspec, which only converts their JSON.

A REST request's body is encoded in advance, and its reply is not parsed, so only the server is measured.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from itertools import batched
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

import elanus
from bench.bulk.cases import CONNECT, PYMILVUS, REST, Case, Costs, Fixtures, encode_json
from bench.support.environment import import_from, installed, virtual_environment
from bench.systems.stores import LanceDb
from elanus.exchange.client import MilvusServer
from elanus.exchange.exporting import export

WRITTEN: Final = "written"
BATCH_ROWS: Final = 1000
"""The rows of one request by pymilvus or REST. `elanus.write` and `elanus.read` choose their own."""
LANCEDB, MSGSPEC = "LanceDB", "msgspec"


class _Row(msgspec.Struct):
    id: int
    bucket: int
    vector: list[float]


class _Body(msgspec.Struct):
    data: list[_Row]


class LanceTable:
    """A case's rows in LanceDB, which does not sync them to the disk."""

    def __init__(self, fixtures: Fixtures, case: Case) -> None:
        if not installed("lancedb"):
            virtual_environment("lancedb", *LanceDb.packages)
            import_from("lancedb")
        columns = fixtures.make_columns(case)
        vectors = pa.FixedSizeListArray.from_arrays(columns["vector"].ravel(), case.dimension)
        self.rows = pa.table({**columns, "vector": vectors})
        self._directory = fixtures.directory / "lance"

    def create(self, fragment_count: int) -> None:
        """Start a new table. It has all rows, unless `fragment_count` is 0."""
        shutil.rmtree(self._directory, ignore_errors=True)
        self._table = import_module("lancedb").connect(self._directory).create_table(WRITTEN, schema=self.rows.schema)
        for number in range(fragment_count):
            start, stop = (len(self.rows) * bound // fragment_count for bound in (number, number + 1))
            self._table.add(self.rows[start:stop])

    def insert(self) -> None:
        self._table.add(self.rows)

    def upsert(self) -> None:
        self._table.merge_insert("id").when_matched_update_all().when_not_matched_insert_all().execute(self.rows)

    def scan(self) -> pa.Table:
        return self._table.to_arrow()


def _batch_rows(fixtures: Fixtures, case: Case) -> Iterator[list[dict[str, Any]]]:
    columns = fixtures.make_columns(case)
    rows = zip(columns["id"].tolist(), columns["bucket"].tolist(), columns["vector"], strict=True)
    return map(list, batched((dict(zip(columns, row, strict=True)) for row in rows), BATCH_ROWS, strict=False))


def measure_write(fixtures: Fixtures, case: Case, verb: str) -> Costs:
    """Measure an `insert` into an empty collection, or an `upsert` that replaces every row of a flushed one."""
    is_upsert = verb == "upsert"
    client = fixtures.find_client(case)

    def prepare_collection() -> None:
        (fixtures.fill if is_upsert else fixtures.create)(WRITTEN, case, "FLAT")

    if case.client == REST:
        bodies = [encode_json({"collectionName": WRITTEN, "data": rows}) for rows in _batch_rows(fixtures, case)]
        decode = msgspec.json.Decoder(_Body).decode
        return fixtures.compare(
            lambda: [fixtures.post(f"entities/{verb}", body) for body in bodies],
            {MSGSPEC: lambda: [len(decode(body).data) for body in bodies]},
            prepare_collection,
        )
    lance = LanceTable(fixtures, case)
    peers = {LANCEDB: lance.upsert if is_upsert else lance.insert}

    def prepare() -> None:
        prepare_collection()
        lance.create(case.segment_count if is_upsert else 0)

    if case.client == CONNECT:
        return fixtures.compare(partial(elanus.write, client, WRITTEN, lance.rows, upsert=is_upsert), peers, prepare)
    batches = list(_batch_rows(fixtures, case))
    return fixtures.compare(lambda: [getattr(client, verb)(WRITTEN, rows) for rows in batches], peers, prepare)


def measure_scan(fixtures: Fixtures, case: Case) -> Costs:
    """Measure a read of all fields of all rows."""
    name = fixtures.find_collection(case, "FLAT")
    client = fixtures.find_client(case)
    if case.client == REST:
        pages = [
            encode_json({"collectionName": name, "filter": f"id >= {rows[0]['id']}", "limit": BATCH_ROWS})
            for rows in _batch_rows(fixtures, case)
        ]
        return fixtures.compare(
            lambda: [len(fixtures.post("entities/query", page)) for page in pages],
            {MSGSPEC: partial(_encode_all, list(_batch_rows(fixtures, case)))},
        )
    lance = LanceTable(fixtures, case)
    lance.create(case.segment_count)
    if case.client == PYMILVUS:
        return fixtures.compare(partial(_iterate, client, name), {LANCEDB: lance.scan})
    return fixtures.compare(lambda: elanus.read(client, name).read_all(), {LANCEDB: lance.scan})


def _encode_all(batches: list[list[dict[str, Any]]]) -> None:
    for rows in batches:
        encode_json(rows)


def _iterate(client: Any, name: str) -> None:
    iterator = client.query_iterator(name, BATCH_ROWS, output_fields=["*"])
    while iterator.next():
        pass
    iterator.close()


def measure_export(fixtures: Fixtures, case: Case) -> Costs:
    """Measure what `elanus export` does after its start, for a Parquet file."""
    name = fixtures.find_collection(case, "FLAT")
    client = fixtures.find_client(case)
    schema, _ = MilvusServer(client).describe(name)
    file = str(fixtures.directory / "exported.parquet")
    lance = LanceTable(fixtures, case)
    lance.create(case.segment_count)
    return fixtures.compare(
        lambda: export(elanus.read(client, name), schema, file, lambda _: None),
        {f"{LANCEDB}, pyarrow": lambda: pq.write_table(lance.scan(), file, compression="zstd", use_dictionary=False)},
    )


TRANSFERS: Final[dict[str, Callable[[Fixtures, Case], Costs]]] = {
    "Insert": partial(measure_write, verb="insert"),
    "Upsert": partial(measure_write, verb="upsert"),
    "Scan": measure_scan,
    "Export": measure_export,
}


def is_possible(transfer: str, case: Case) -> bool:
    """Return whether a case applies: an export has its own client, and an empty collection has no segments."""
    if transfer == "Export":
        return case.client == CONNECT
    return transfer != "Insert" or case.segment_count == 1
