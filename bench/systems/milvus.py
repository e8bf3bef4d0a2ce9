"""The pymilvus client, for Milvus and compatible servers."""

from __future__ import annotations

from base64 import b64encode
from typing import Any, ClassVar

import grpc
from pymilvus import DataType, MilvusClient
from pymilvus.client.types import LoadState
from pymilvus.grpc_gen import milvus_pb2

from bench.systems.client import CALL_S_MAX, COLLECTION, EF_CONSTRUCTION, FIELDS, Ask, K, M, wait_for

_SHOW_COLLECTIONS = "/milvus.proto.milvus.MilvusService/ShowCollections"

TOKEN = "root:Milvus"
AS_ROOT = (("authorization", b64encode(TOKEN.encode()).decode()),)
"""Sent with every call; a server without access control ignores it."""


class Milvus:
    """pymilvus on a local port, with Bounded consistency."""

    takes_many: ClassVar[bool] = True

    def __init__(self, port: int) -> None:
        self._port = port

    def __repr__(self) -> str:
        return f"Milvus on port {self._port}"

    def __enter__(self) -> Milvus:
        self._client = MilvusClient(uri=f"http://127.0.0.1:{self._port}", timeout=CALL_S_MAX)
        return self

    def __exit__(self, *fault: object) -> None:
        self._client.close()
        del self._client

    def answers(self) -> bool:
        """Probe on a new channel, because one that has failed would back off before it reconnects."""
        options = [("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(f"127.0.0.1:{self._port}", options=options) as channel:
            call = channel.unary_unary(
                _SHOW_COLLECTIONS,
                request_serializer=milvus_pb2.ShowCollectionsRequest.SerializeToString,
                response_deserializer=milvus_pb2.ShowCollectionsResponse.FromString,
            )
            try:
                status = call(milvus_pb2.ShowCollectionsRequest(), timeout=5, metadata=AS_ROOT).status
            except grpc.RpcError:
                return False
            return bool(status.code == 0 and status.error_code == 0)

    def create(self, dim: int) -> None:
        """Create the collection with one shard."""
        schema = self._client.create_schema(auto_id=False, enable_dynamic_field=False)
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("section", DataType.VARCHAR, max_length=256)
        schema.add_field("priority", DataType.VARCHAR, max_length=64)
        schema.add_field("installed_size_kb", DataType.INT64)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=dim)
        self._client.create_collection(COLLECTION, schema=schema, num_shards=1, consistency_level="Bounded")

    def insert(self, rows: list[dict[str, Any]]) -> None:
        self._client.insert(COLLECTION, rows)

    def make_ready(self) -> None:
        """Flush, build the index, load."""
        client = self._client
        client.flush(COLLECTION)
        params = client.prepare_index_params()
        build = {"M": M, "efConstruction": EF_CONSTRUCTION}
        params.add_index("vector", index_type="HNSW", metric_type="COSINE", index_name="vector", params=build)
        client.create_index(COLLECTION, params)
        wait_for(self._index_is_built, "the index")
        client.load_collection(COLLECTION)
        wait_for(lambda: client.get_load_state(COLLECTION)["state"] == LoadState.Loaded, "the load")

    def _index_is_built(self) -> bool:
        seen = self._client.describe_index(COLLECTION, "vector")
        finished = str(seen.get("state", "Finished")) in ("Finished", "3")
        return finished and int(seen.get("pending_index_rows", 0)) == 0

    def count(self) -> int:
        """Count the rows with Strong consistency."""
        rows = self._client.query(COLLECTION, filter="", output_fields=["count(*)"], consistency_level="Strong")
        return int(rows[0]["count(*)"])

    def shared_mib(self) -> float:
        return 0.0

    def expect(self, ask: Ask) -> None:
        """Store the options, which Milvus takes with each search."""
        self._how = {
            "anns_field": "vector",
            "limit": K,
            "filter": ask.expression,
            "search_params": {"metric_type": "COSINE", "params": {"ef": ask.ef}},
        }
        if ask.with_fields:
            self._how["output_fields"] = list(FIELDS)

    def search(self, vectors: list[list[float]]) -> Any:
        return self._client.search(COLLECTION, data=vectors, **self._how)

    def keys(self, answer: Any) -> list[list[int]]:
        return [[hit["id"] for hit in hits] for hits in answer]
