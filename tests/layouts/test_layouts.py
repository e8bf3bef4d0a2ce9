"""Each layout agrees with the oracle while it is filled, sealed, changed, killed, compacted and restored."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import pytest
from pymilvus import DataType, Function, FunctionType

from elanus.base.thresholds import DEFAULT_THRESHOLDS
from tests.layouts.conditions import Conditions
from tests.layouts.oracle import CHECKS, Probe
from tests.layouts.values import Row, Values
from tests.model.config import choose_config
from tests.model.deployment import Deployment
from tests.support.waiting import wait_until

pytest.importorskip("pymilvus", minversion="3")
pytestmark = [pytest.mark.extended, pytest.mark.apart]

SEALED = ("indexed", "plain", "bundled")
LAYOUTS = ("growing", *SEALED)
"""The names of the collections."""
BATCH_ROWS = 5000
FILL_SHARES = (0, 0.3, 0.31, 0.6, 0.6002, 0.95, 1)
"""The growing collection is read at each of these sizes, so that its caches are extended by few rows and by many."""


class Layouts:
    """The same rows in each collection, and in `rows` by key."""

    def __init__(self, deployment: Deployment, seed: int, row_count: int) -> None:
        self.deployment = deployment
        self.rng = random.Random(seed)
        self.rows: dict[int, Row] = {}
        self._values = Values(self.rng, row_count)
        self._conditions = Conditions(self._values)
        self._output_fields = ["mark", "s", "long", "ints", "strings", "j", "text", "dyn"]

    @property
    def client(self) -> Any:
        return self.rng.choice(self.deployment.clients)

    def write(self, keys: Iterable[int], method: str) -> None:
        batch = [self._values.row(key) for key in keys]
        for row in batch:
            row["group"] = self.rows.get(row["id"], row)["group"]  # A partition key must stay.
            if "added" in self._output_fields:
                row["added"] = self._values.string()
            self.rows[row["id"]] = row
        # A string is stored as it is sent, so these documents have blanks and escaped keys.
        sent = [
            row | {"j": json.dumps(row["j"], indent=1)} if row["j"] and row["mark"] % 3 == 0 else row for row in batch
        ]
        for name in LAYOUTS:
            for start in range(0, len(sent), BATCH_ROWS):
                getattr(self.client, method)(name, sent[start : start + BATCH_ROWS])

    def change(self) -> None:
        """Add a field, and replace and delete a twentieth of the rows each."""
        for name in LAYOUTS:
            options = {"max_length": 400, "nullable": True, "default_value": "ab"}
            self.client.add_collection_field(name, "added", DataType.VARCHAR, **options)
        self._output_fields.append("added")
        self._conditions.string_fields.append("added")
        self.rows = {key: row | {"added": "ab"} for key, row in self.rows.items()}
        self.write(self.rng.sample(sorted(self.rows), len(self.rows) // 20), "upsert")
        deleted = self.rng.sample(sorted(self.rows), len(self.rows) // 20)
        for name in LAYOUTS:
            self.client.delete(name, ids=deleted)
        for key in deleted:
            del self.rows[key]

    def compact(self, name: str) -> None:
        self.client.flush(name)
        job_id = self.client.compact(name)
        wait_until(lambda: self.client.get_compaction_state(job_id) == "Completed")

    def wait_for_default_indexes(self) -> None:
        numbers = count()

        def is_indexed() -> bool:
            text = f"s == 'k{next(numbers)}' or j['n'] == 5 or array_contains(strings, 'a')"
            plan = self.deployment.post("/elanus/explain/query", collectionName="indexed", filter=text, limit=1)
            return "DEFAULT_INDEX" in str(plan)

        wait_until(is_indexed)

    def check(self, phase: str, filter_count: int, names: Sequence[str] = LAYOUTS) -> None:
        rng, values = self.rng, self._values
        for _ in range(filter_count):
            condition, terms = self._conditions.draw(), values.words(rng.randint(1, 4))
            probe = Probe(self.rows, self._output_fields, condition, values.vector(), terms, rng.choice((1, 10, 100)))
            check = rng.choice(CHECKS)
            for name in names:
                print(f"{phase}, {name}, {check.__name__} {terms}: {condition.text[:400]!r}")
                probe.check_totals(self.client, name)
                check(probe, self.client, name)


def create(client: Any, name: str, *, warms_up: bool) -> None:
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("mark", DataType.INT64)
    schema.add_field("group", DataType.INT64, is_partition_key=name == "bundled")
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("i", DataType.INT64, nullable=True)
    for field in ("s", "long"):
        schema.add_field(field, DataType.VARCHAR, max_length=9000, nullable=True)
    schema.add_field("ints", DataType.ARRAY, element_type=DataType.INT64, max_capacity=9, nullable=True)
    schema.add_field("bytes", DataType.ARRAY, element_type=DataType.INT8, max_capacity=9)
    strings = {"element_type": DataType.VARCHAR, "max_length": 400, "max_capacity": 9}
    schema.add_field("strings", DataType.ARRAY, nullable=True, **strings)
    schema.add_field("j", DataType.JSON, nullable=True)
    schema.add_field("text", DataType.VARCHAR, max_length=9000, enable_analyzer=True, enable_match=True)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    indexes = client.prepare_index_params("vector", index_type="FLAT", metric_type="L2")
    indexes.add_index("terms", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    properties: dict[str, Any] = {"default_indexes.enabled": name != "plain"}
    if not warms_up:
        kinds = ("scalarField", "scalarIndex", "vectorField", "vectorIndex")
        properties |= {f"warmup.{kind}": "disable" for kind in kinds}
    options = {"num_partitions": 32} if name == "bundled" else {}
    client.create_collection(
        name, schema=schema, index_params=indexes, properties=properties, consistency_level="Strong", **options
    )


def run_layouts(home: Path, seed: int, row_count: int, filter_count: int, *, kind: str, is_large: bool) -> None:
    """A small run takes each path with the size thresholds that its seed draws, and a large one with the defaults."""
    config = replace(choose_config(seed), deployment=kind, settings={"compaction.retention_ms": "2000"})
    if is_large:
        config = replace(config, thresholds=DEFAULT_THRESHOLDS)
    with closing(Deployment(home, config)) as deployment:
        deployment.start()
        layouts = Layouts(deployment, seed, row_count)
        for name in LAYOUTS:
            create(deployment.client, name, warms_up=kind != "bucket")
        keys = layouts.rng.sample(range(row_count), row_count)
        for start, stop in pairwise(round(row_count * share) for share in FILL_SHARES):
            layouts.write(keys[start:stop], "insert")
            layouts.check(f"{stop} rows", filter_count // 4, ["growing"])
        for name in SEALED:
            deployment.client.flush(name)
        if is_large:
            layouts.wait_for_default_indexes()
        layouts.check("sealed", filter_count)
        layouts.change()
        layouts.check("changed", filter_count)
        deployment.stop()
        deployment.start()
        layouts.check("killed", filter_count // 2)
        for name in SEALED:
            layouts.compact(name)
        layouts.check("compacted", filter_count)
        backups, copies = str(home / "backups"), [f"--collection={name}={name}_copy" for name in LAYOUTS]
        deployment.run_command("backup", backups, "--from", deployment.location)
        deployment.run_command("restore", backups, "--to", deployment.location, *copies)
        layouts.check("restored", filter_count // 2, [f"{name}_copy" for name in LAYOUTS])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(8))
def test_small_collections(tmp_path: Path, seed: int) -> None:
    run_layouts(tmp_path, seed, 600, 12, kind="standalone", is_large=False)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("seed", "kind", "filter_count"), [(1, "standalone", 60), (2, "standalone", 60), (3, "bucket", 8)]
)
def test_large_collections(tmp_path: Path, seed: int, kind: str, filter_count: int) -> None:
    """The bucket's cache is tiny, so most of its reads fetch their blocks again and are slow."""
    run_layouts(tmp_path, seed, 10_000, filter_count, kind=kind, is_large=True)
