"""Filters over a million rows, compared with DuckDB and pyarrow: `make bench PART=filters`.

Each filter's CPU time is measured on one thread in three ways: its first evaluation on a sealed segment, a repeat that
hits the mask cache, and the faster of DuckDB (on its own table, returning rows) and pyarrow's compute functions.
`--server` also measures the latency of a first and a repeated `count(*)` through a server.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from bench.support.server_process import Server
from bench.systems.servers import SERVERS
from elanus.base.runtime.offload import LoopBudget
from elanus.expr import parse_filter
from elanus.model.channel import ORIGIN
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, SegmentEntry
from elanus.model.types import DataType
from elanus.search.masks import MaskContext
from elanus.search.selection import Selection
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.formats.files import ScalarFile, SegmentData, encode_segment
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment

ROWS = 1_000_000
ROUNDS = 5
BATCH_ROWS = 20_000
RATIO_MAX = 2.0
AGAIN_MAX = 0.2
SCHEMA = CollectionSchema(
    "bench",
    (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "a", DataType.INT64),
        FieldSchema(102, "s", DataType.VARCHAR, type_params={"max_length": "64"}),
        FieldSchema(103, "j", DataType.JSON),
        FieldSchema(104, "t", DataType.ARRAY, element_type=DataType.INT64, type_params={"max_capacity": "8"}),
    ),
)


class Case(NamedTuple):
    """A filter, its SQL form, and its pyarrow form if it has one."""

    name: str
    text: str
    sql: str
    arrow: Callable[[pa.Table], Any] | None


class Figures(NamedTuple):
    """One filter's times in milliseconds, and its number of matches."""

    first: float
    again: float
    duckdb: float
    arrow: float | None
    hits: int

    @property
    def other(self) -> float:
        """The faster of DuckDB's and pyarrow's times."""
        return self.duckdb if self.arrow is None else min(self.duckdb, self.arrow)

    @property
    def is_slow(self) -> bool:
        """Whether a goal is missed."""
        return self.first > RATIO_MAX * self.other or self.again > AGAIN_MAX * self.first


class Chance:
    """A stub source of randomness; no filter here samples."""

    def token(self) -> str:
        return ""

    def uniform(self) -> float:
        return 0.0

    def below(self, bound: int) -> int:
        return 0


def made_columns(row_count: int) -> dict[str, Any]:
    """Return seeded random columns."""
    rng = np.random.default_rng(7)
    words = pa.array([f"{chr(97 + number % 26)}{number:06d}-package" for number in range(50_000)], pa.large_string())
    numbers = rng.integers(0, 1000, row_count).tolist()
    documents = [
        b'{"k":{"n":%d,"m":"abc"},"color":"c%d","price":%d.5,"tags":["a","b"]}' % (number, number % 10, number * 3)
        for number in numbers
    ]
    lengths = rng.integers(0, 8, row_count)
    offsets = np.concatenate(([0], np.cumsum(lengths)))
    return {
        "id": np.arange(row_count),
        "a": rng.integers(0, 1_000_000, row_count),
        "s": words.take(pa.array(rng.integers(0, len(words), row_count))),
        "j": pa.array(documents, pa.large_binary()),
        "t": pa.LargeListArray.from_arrays(pa.array(offsets), pa.array(rng.integers(0, 100, int(offsets[-1])))),
    }


def made_cases() -> list[Case]:
    """Return the five filters."""
    requested = sorted(random.Random(3).sample(range(1_000_000), 100))
    listed = ", ".join(map(str, requested))
    return [
        Case("comparison", "a < 500000", "a < 500000", lambda table: pc.less(table["a"], 500_000)),
        Case("in 100", f"a in [{listed}]", f"a in ({listed})", lambda table: pc.is_in(table["a"], pa.array(requested))),
        Case("like 'x%'", "s like 'x%'", "s like 'x%'", lambda table: pc.starts_with(table["s"], "x")),
        Case("json path", 'j["k"]["n"] > 500', "(j->'k'->>'n')::BIGINT > 500", None),
        Case("array_contains", "array_contains(t, 7)", "list_contains(t, 7)", None),
    ]


def sealed_file(columns: dict[str, Any], schema: CollectionSchema = SCHEMA) -> memoryview:
    """Encode the rows as a sealed segment's scalar file."""
    count = len(columns["id"])
    batch = Batch(count, {field.field_id: Column(columns[field.name]) for field in schema.fields})
    return memoryview(encode_segment(SegmentData(batch, np.full(count, 10, np.uint64), None), schema).scalars)


def select(selection: Selection, segment: SealedSegment) -> Any:
    """Return the selection's mask. With an unlimited budget, it has no steps."""
    try:
        next(selection.select(segment, LoopBudget(float("inf"))))
    except StopIteration as end:
        return end.value


def opened(file: memoryview, row_count: int, schema: CollectionSchema = SCHEMA) -> SealedSegment:
    """Return a freshly loaded segment."""
    entry = SegmentEntry(1, 1, row_count, 0, ORIGIN, 10, 10, FileRef("scalars", len(file), 0))
    return SealedSegment(entry, schema, ResidentFile(ScalarFile(file, "scalars")), {})


def milliseconds(call: Callable[[], Any], clock: Callable[[], float] = time.process_time) -> float:
    """Time one call."""
    started = clock()
    call()
    return (clock() - started) * 1000


def best(call: Callable[[], Any], clock: Callable[[], float] = time.process_time) -> float:
    """Return the fastest of several calls' times."""
    return min(milliseconds(call, clock) for _ in range(ROUNDS))


def measured(columns: dict[str, Any], cases: list[Case]) -> dict[str, Figures]:
    """Time every filter in every way, and check that Elanus and DuckDB match the same number of rows."""
    import duckdb

    pa.set_cpu_count(1)
    table = pa.table({**columns, "j": columns["j"].cast(pa.large_string())})
    database = duckdb.connect()
    database.register("rows_in", table)
    database.execute("set threads = 1")
    database.execute("create table rows as select id, a, s, j::json as j, t from rows_in")
    file = sealed_file(columns)
    found = {}
    for case in cases:
        filter_ = parse_filter(case.text, SCHEMA)
        firsts, agains, hits = [], [], 0
        for _ in range(ROUNDS):
            # Use a new segment each time, with the column decoded and nothing else cached.
            segment = opened(file, len(columns["id"]))
            for field_id in filter_.field_ids:
                segment.column(field_id)
            masking = MaskContext(DerivedCache(), Chance())

            request = partial(select, Selection(filter_, Visibility(20), masking, is_repeated=True), segment)

            firsts.append(milliseconds(request))
            agains.append(best(request))
            hits = request().count
        query = f"select id from rows where {case.sql}"
        counted = database.execute(f"select count(*) from rows where {case.sql}").fetchone()
        assert counted is not None and counted[0] == hits, f"{case.name}: {hits} rows, DuckDB says {counted}"
        arrow = case.arrow
        found[case.name] = Figures(
            min(firsts),
            min(agains),
            best(lambda query=query: database.execute(query).fetchnumpy()),
            None if arrow is None else best(lambda arrow=arrow: arrow(table)),
            hits,
        )
    return found


def through_server(columns: dict[str, Any], cases: list[Case]) -> dict[str, tuple[float, float]]:
    """Time `count(*)` through pymilvus on a flushed collection: the first call, and the best later one."""
    with tempfile.TemporaryDirectory() as directory:
        launch = SERVERS["elanus"].launch(Path(directory))
        with launch.start() as server:
            client = connected(server, launch.port)
            fill(client, columns)
            found = {}
            for case in cases:

                def request(text: str = case.text) -> Any:
                    return client.query("bench", text, output_fields=["count(*)"])

                found[case.name] = (milliseconds(request, time.perf_counter), best(request, time.perf_counter))
            client.close()
            return found


def connected(server: Server, port: int) -> Any:
    """Return a client once the server responds."""
    from pymilvus import MilvusClient
    from pymilvus.exceptions import MilvusException

    while True:
        server.check_alive()
        try:
            return MilvusClient(f"http://127.0.0.1:{port}", timeout=2)
        except MilvusException:
            time.sleep(0.1)


def fill(client: Any, columns: dict[str, Any]) -> None:
    """Insert and flush all rows."""
    from pymilvus import DataType as Types

    schema = client.create_schema()
    schema.add_field("id", Types.INT64, is_primary=True)
    schema.add_field("a", Types.INT64)
    schema.add_field("s", Types.VARCHAR, max_length=64)
    schema.add_field("j", Types.JSON)
    schema.add_field("t", Types.ARRAY, element_type=Types.INT64, max_capacity=8)
    schema.add_field("v", Types.FLOAT_VECTOR, dim=2)
    index = client.prepare_index_params()
    index.add_index("v", index_type="FLAT", metric_type="L2")
    client.create_collection("bench", schema=schema, index_params=index)
    table = pa.table(columns)
    for start in range(0, table.num_rows, BATCH_ROWS):
        rows = table.slice(start, BATCH_ROWS).to_pylist()
        client.insert("bench", [{**row, "j": json.loads(row["j"]), "v": [0.0, 1.0]} for row in rows])
    client.flush("bench")


def report(found: dict[str, Figures], served: dict[str, tuple[float, float]]) -> str:
    """Format one line per filter, with its ratio to the faster library and the ratio of repeat to first time."""
    lines = ["filter           first ms  again ms   duckdb    arrow   ratio   again     rows"]
    for name, one in found.items():
        arrow = "-" if one.arrow is None else f"{one.arrow:.2f}"
        lines.append(
            f"{name:15}{one.first:10.2f}{one.again:10.3f}{one.duckdb:9.2f}{arrow:>9}"
            f"{one.first / one.other:8.2f}{one.again / one.first:8.3f}{one.hits:9d}"
        )
    for name, (first, again) in served.items():
        lines.append(f"{name:15}count(*) through a server: first {first:.2f} ms, again {again:.2f} ms")
    return "\n".join(lines)


def main() -> None:
    """Measure and print. Exit with 1 if a goal is missed."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.filters", description=__doc__.partition("\n")[0])
    parser.add_argument("--rows", type=int, default=ROWS)
    parser.add_argument("--server", action="store_true", help="also count(*) through a server (minutes: rows are sent)")
    options = parser.parse_args()
    columns, cases = made_columns(options.rows), made_cases()
    found = measured(columns, cases)
    served = through_server(columns, cases) if options.server else {}
    print(report(found, served))
    missed = [name for name, one in found.items() if one.is_slow]
    if missed:
        sys.exit(f"goals (first <= {RATIO_MAX:g} x other, again <= {AGAIN_MAX:g} x first) missed: {', '.join(missed)}")


if __name__ == "__main__":
    main()
