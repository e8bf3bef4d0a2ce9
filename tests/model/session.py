"""One run's collection: its model, its past, and the random choices that operations share."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Set
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pytest
from pymilvus import DataType, Function, FunctionType, MilvusException

from tests.model.config import Config
from tests.model.deployment import Deployment
from tests.model.filters import Filter, random_filter
from tests.model.state import DIMENSION, EXPIRED, EXTRA_INPUTS, OWNERS, WORDS, Row, State, random_values

NAME = "rows"
ACTIONS = ["query", "query_iterator", "search", "search_iterator", "hybrid_search", "insert", "upsert", "delete"]


class Past(NamedTuple):
    """A state, and the name under which it can be restored: a snapshot's, or `@` and a time."""

    name: str
    state: State


class LongRead(NamedTuple):
    """A query's timestamp and rows. `refusal` matches the errors that a change since then allows."""

    timestamp: int
    state: State
    refusal: str = ""


class Session:
    def __init__(self, seed: int, config: Config, deployment: Deployment) -> None:
        self.rng = random.Random(seed)
        self.config = config
        self.deployment = deployment
        self.state = State()
        self.readable: list[Past] = []
        """Times that the collection itself holds."""
        self.archived: list[Past] = []
        """Snapshots, and times that automatic snapshots hold."""
        self.long_reads: list[LongRead] = []
        self.aliases: tuple[str, ...] = ()
        self._serial = 0

    @property
    def client(self) -> Any:
        return self.rng.choice(self.deployment.clients)

    def create_collection(self) -> None:
        config, client = self.config, self.client
        schema = client.create_schema(enable_dynamic_field=True, auto_id=config.has_automatic_keys)
        if config.has_text_keys:
            schema.add_field("id", DataType.VARCHAR, is_primary=True, max_length=200)
        else:
            schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
        schema.add_field("owner", DataType.VARCHAR, max_length=20, is_partition_key=config.has_partition_key)
        schema.add_field("version", DataType.INT64)
        schema.add_field("number", DataType.INT64, nullable=True)
        schema.add_field(
            "text", DataType.VARCHAR, max_length=99, nullable=True, enable_analyzer=True, enable_match=True
        )
        schema.add_field("document", DataType.JSON)
        schema.add_field("list", DataType.ARRAY, element_type=DataType.INT64, max_capacity=4)
        properties = {"rls.enabled": str(config.has_policies), **config.properties}
        if config.keys in ("unique", "stable"):
            properties[f"primary_key.{config.keys}"] = "true"
        if config.keys == "repeated":
            properties["primary_key.unique"] = "false"
        if config.has_ttl_field:
            schema.add_field("expires", DataType.TIMESTAMPTZ, nullable=True)
            properties["ttl_field"] = "expires"
        indexes = client.prepare_index_params("vector", index_type=config.index_type, metric_type="L2")
        if config.has_function:
            strings = {"element_type": DataType.VARCHAR, "max_length": 20, "max_capacity": 4}
            schema.add_field("tags", DataType.ARRAY, nullable=True, **strings)
            schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
            params = {"extra_input_fields": ",".join(EXTRA_INPUTS)}
            schema.add_function(Function("count", FunctionType.BM25, ["text"], ["terms"], params=params))
            indexes.add_index("terms", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
            self.state = replace(self.state, indexed=self.state.indexed | {"terms"})
        client.create_collection(
            NAME,
            schema=schema,
            index_params=indexes,
            properties=properties,
            num_shards=config.shard_count,
            consistency_level="Strong",
        )
        if config.has_policies:
            own = "owner == $current_principal"
            client.create_row_policy(NAME, "own", "permissive", ACTIONS, using_expr=own, check_expr=own)

    def next_serial(self) -> int:
        self._serial += 1
        return self._serial

    def new_row(self) -> Row:
        serial = self.next_serial()
        row = random_values(self.rng, serial)
        if not self.config.has_automatic_keys:
            row["id"] = f"{'é' * 60}{serial}" if self.config.has_text_keys else serial - 100
        if self.config.has_function:
            row["tags"] = self.rng.choice((None, [], self.rng.sample(WORDS, 2)))
            row["document"]["labels"] = [self.rng.choice(WORDS), serial, f'"n{serial % 50}"\n']
        if self.config.has_ttl_field:
            row["expires"] = self.rng.choice((None, None, "2200-01-01T00:00:00Z", EXPIRED))
        return row

    def sample(self, rows: list[Row]) -> list[Row]:
        return self.rng.sample(rows, min(len(rows), self.rng.choice((1, 5, 60))))

    def choose_filter(self) -> Filter:
        return random_filter(self.rng, self._serial // 3)

    def choose_partition(self) -> str:
        """Return a partition's name, or none."""
        return "" if self.config.has_partition_key else self.rng.choice(("", "", *self.state.partitions))

    def choose_principal(self) -> str:
        return self.rng.choice(("", "", *OWNERS)) if self.config.has_policies else ""

    @property
    def vector_field(self) -> str:
        """What a search for vectors has to name."""
        return "vector" if self.config.has_function else ""

    def acting_as(self, principal: str = "") -> dict[str, Any]:
        if not self.config.has_policies:
            return {}
        return {"rls_principal": principal} if principal else {"skip_rls": True}

    def mark_time(self) -> None:
        if self.config.has_history:
            time.sleep(0.005)
            self.readable.append(Past(f"@{datetime.now(UTC).isoformat()}", self.state))
            time.sleep(0.005)

    def rewind(self, past: Past) -> Past:
        """Return a readable time with the fields and partitions that were added since."""
        state = self.state.with_rows(past.state.rows)
        return Past(past.name, replace(state, indexed=past.state.indexed, replaced_keys=past.state.replaced_keys))

    def choose_name(self) -> str:
        return self.rng.choice((NAME, *self.aliases))

    def allow_refusal(self, pattern: str) -> None:
        """Note that a change may end the long reads with an error that the manual names."""
        self.long_reads = [read._replace(refusal=f"{read.refusal}|{pattern}".lstrip("|")) for read in self.long_reads]

    def archive_history(self) -> None:
        """Note that the next change makes the server take an automatic snapshot."""
        self.archived += map(self.rewind, self.readable)
        self.readable = []


def is_refused(call: Callable[[], object], unloaded: Set[str]) -> bool:
    """If a call needs `unloaded` partitions, make it, check that its error names one, and return True."""
    if unloaded:
        with pytest.raises(MilvusException, match=f"partition not loaded.*({'|'.join(unloaded)})"):
            call()
    return bool(unloaded)
