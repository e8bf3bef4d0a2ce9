"""Weaviate, built from its Go module's source, with its own client over HTTP and gRPC.

It indexes during inserts, so inserts are slow and nothing remains afterwards. Its ef is a setting of the collection,
not of the request. Only its HTTP port can be restricted to loopback.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
import warnings
from pathlib import Path
from typing import Any, ClassVar
from uuid import UUID

from bench.support.environment import CACHE, conda_environment, import_from, virtual_environment
from bench.support.server_process import Launch, ports_in_a_row
from bench.systems.client import EF_CONSTRUCTION, FIELDS, Ask, K, M

VERSION = "1.35.2"
CLIENT_VERSION = "4.24.1"
MODULE = "github.com/weaviate/weaviate"
PROGRAM = CACHE / f"weaviate-{VERSION}"
COLLECTION = "Bench"
"""Weaviate's collection names start with a capital letter."""
PORTS = ("GRPC_PORT", "CLUSTER_GOSSIP_BIND_PORT", "CLUSTER_DATA_BIND_PORT", "RAFT_PORT", "RAFT_INTERNAL_RPC_PORT")
"""The ports that follow the HTTP port, in this order."""


def setup() -> None:
    """Install the client and build the server, which takes minutes."""
    virtual_environment("weaviate", f"weaviate-client=={CLIENT_VERSION}")
    if PROGRAM.exists():
        return
    go = shutil.which("go") or str(conda_environment("go", "go") / "bin/go")
    fetch = (go, "mod", "download", "-json", f"{MODULE}@v{VERSION}")
    source = json.loads(subprocess.run(fetch, check=True, stdout=subprocess.PIPE, cwd=CACHE).stdout)["Dir"]
    sys.stderr.write(f"bench: building Weaviate {VERSION}, once; this takes some minutes\n")
    subprocess.run((go, "build", "-o", str(PROGRAM), "./cmd/weaviate-server"), check=True, cwd=source)


def version() -> str:
    return VERSION


def launch(directory: Path) -> Launch:
    """Prepare a single-node cluster without telemetry or modules."""
    port = ports_in_a_row(1 + len(PORTS))
    env = {name: str(port + position) for position, name in enumerate(PORTS, start=1)}
    env |= {
        "API_BASED_MODULES_DISABLED": "true",
        "AUTHENTICATION_ANONYMOUS_ACCESS_ENABLED": "true",
        "CLUSTER_ADVERTISE_ADDR": "127.0.0.1",
        "CLUSTER_BIND_ADDR": "127.0.0.1",
        "CLUSTER_HOSTNAME": "bench",
        "CLUSTER_IN_LOCALHOST": "true",
        "DISABLE_TELEMETRY": "true",
        "GO_PROFILING_DISABLE": "true",
        "PERSISTENCE_DATA_PATH": str(directory / "data"),
        "RAFT_BOOTSTRAP_EXPECT": "1",
    }
    command = (str(PROGRAM), "--scheme", "http", "--host", "127.0.0.1", "--port", str(port))
    return Launch(command, port, directory, env)


class Weaviate:
    """Weaviate's official client. The port is the HTTP port."""

    takes_many: ClassVar[bool] = False

    def __init__(self, port: int) -> None:
        self._port = port

    def __repr__(self) -> str:
        return f"Weaviate on port {self._port}"

    def __enter__(self) -> Weaviate:
        import_from("weaviate")
        with warnings.catch_warnings(record=True):  # Hide its deprecation warnings.
            import weaviate

        local = {"http_host": "127.0.0.1", "http_port": self._port, "http_secure": False}
        local |= {"grpc_host": "127.0.0.1", "grpc_port": self._port + 1, "grpc_secure": False}
        # Its initial checks would contact the package registry.
        self._client = weaviate.connect_to_custom(**local, skip_init_checks=True)
        self._collection = self._client.collections.get(COLLECTION)
        return self

    def __exit__(self, *fault: object) -> None:
        self._client.close()
        del self._client, self._collection

    def answers(self) -> bool:
        """Return whether the server reports that it is ready."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/v1/.well-known/ready", timeout=5) as response:
                return bool(response.status == 200)
        except urllib.error.URLError, ConnectionError, TimeoutError:
            return False

    def create(self, dim: int) -> None:
        """Create the collection, with a range index on the filtered field."""
        from weaviate.classes.config import Configure, DataType, Property, VectorDistances

        index = Configure.VectorIndex.hnsw(
            distance_metric=VectorDistances.COSINE, max_connections=M, ef_construction=EF_CONSTRUCTION
        )
        bare = {"index_filterable": False, "index_searchable": False}
        texts = [Property(name=name, data_type=DataType.TEXT, **bare) for name in FIELDS[:2]]
        size = Property(name=FIELDS[2], data_type=DataType.INT, index_filterable=False, index_range_filters=True)
        self._client.collections.create(
            COLLECTION,
            properties=[*texts, size],
            vector_config=Configure.Vectors.self_provided(vector_index_config=index),
        )

    def insert(self, rows: list[dict[str, Any]]) -> None:
        from weaviate.classes.data import DataObject

        done = self._collection.data.insert_many(
            [DataObject({name: row[name] for name in FIELDS}, UUID(int=row["id"] + 1), row["vector"]) for row in rows]
        )
        if done.has_errors:
            raise RuntimeError(f"Weaviate refused rows: {next(iter(done.errors.values())).message}")

    def make_ready(self) -> None:
        """Do nothing: rows are indexed when their insert returns."""

    def count(self) -> int:
        return int(self._collection.aggregate.over_all(total_count=True).total_count)

    def shared_mib(self) -> float:
        return 0.0

    def expect(self, ask: Ask) -> None:
        """Set the collection's ef only if it differs, because Weaviate rejects concurrent changes."""
        from weaviate.classes.config import Reconfigure
        from weaviate.classes.query import Filter

        config = self._collection.config
        if config.get().vector_config["default"].vector_index_config.ef != ask.ef:
            index = Reconfigure.VectorIndex.hnsw(ef=ask.ef)
            config.update(vector_config=Reconfigure.Vectors.update(vector_index_config=index))
        small = None if ask.size_below is None else Filter.by_property(FIELDS[2]).less_than(ask.size_below)
        self._how = {"limit": K, "filters": small, "return_properties": list(FIELDS) if ask.with_fields else []}

    def search(self, vectors: list[list[float]]) -> Any:
        (vector,) = vectors
        return self._collection.query.near_vector(vector, **self._how)

    def keys(self, answer: Any) -> list[list[int]]:
        """Return each row's UUID minus one, since a UUID cannot be zero."""
        return [[found.uuid.int - 1 for found in answer.objects]]
