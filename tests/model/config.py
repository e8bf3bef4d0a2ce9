"""The combination of features in one run."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from elanus.base.thresholds import Thresholds
from elanus.testing.thresholds import draw_thresholds


@dataclass(frozen=True, kw_only=True)
class Config:
    deployment: str
    """`standalone` or `embedded`. No seed chooses `cluster`, or `bucket`: one server on MinIO with a tiny cache."""
    keys: str
    """`default`, `repeated`, `unique`, `automatic` or `stable`."""
    has_text_keys: bool
    has_partition_key: bool
    has_policies: bool
    has_ttl_field: bool
    row_count: int
    shard_count: int
    index_type: str
    settings: dict[str, str]
    properties: dict[str, str]
    thresholds: Thresholds
    has_function: bool = False
    """Whether a BM25 function reads several fields."""
    has_joins: bool = False
    """Whether every tenth step is a join; see `joins.with_joins`."""

    @property
    def has_automatic_keys(self) -> bool:
        return self.keys in ("automatic", "stable")

    @property
    def replaces_in_partition(self) -> bool:
        return self.keys == "default" and not self.has_partition_key

    @property
    def repeats_keys(self) -> bool:
        """Whether inserts give a key several rows, at least in different partitions."""
        return self.keys == "repeated" or (self.replaces_in_partition and not self.has_policies)

    @property
    def purges_soon(self) -> bool:
        return "compaction.retention_ms" in self.settings and not self.has_history

    @property
    def has_history(self) -> bool:
        return "history.seconds" in self.properties


def choose_config(seed: int) -> Config:
    """Return the seed's configuration. Any 15 consecutive seeds have each kind of key in each deployment."""
    rng = random.Random(f"config {seed}")
    keys = ("default", "repeated", "unique", "automatic", "stable")[seed % 5]
    deployment = ("standalone", "standalone", "embedded")[seed % 3]
    settings = {
        "compaction.enabled": rng.choice(("true", "false")),
        "segment.flush_bytes_max": str(rng.choice((1 << 16, 1 << 27))),
        "log.file_bytes_max": str(rng.choice((1 << 16, 1 << 26))),
    }
    if deployment == "standalone":
        settings |= rng.choice(({}, {"access.enabled": "true"}, {"memory.limit": "500M"}, {"server.processes": "2"}))
    if seed % 2:  # Then only leases and the history keep dead rows readable.
        settings["compaction.retention_ms"] = "1000"
    config = Config(
        deployment=deployment,
        keys=keys,
        has_text_keys=rng.random() < 0.4,
        has_partition_key=keys != "repeated" and rng.random() < 0.25,
        has_policies=keys != "repeated" and rng.random() < 0.4,
        has_ttl_field=rng.random() < 0.3,
        row_count=rng.choice((200, 200, 2500)),
        shard_count=rng.choice((1, 2)),
        index_type=rng.choice(("FLAT", "FLAT", "AUTOINDEX", "HNSW", "IVF_FLAT")),
        settings=settings,
        properties={"history.seconds": "86400"} if rng.random() < 0.75 else {},
        thresholds=draw_thresholds(rng),
        has_function=seed % 4 == 3,
    )
    if seed % 7 == 3:  # The collection exceeds the limit by itself, so it keeps becoming dormant.
        return replace(config, shard_count=2, settings=settings | {"segment.open_shards_max": "1"})
    return config
