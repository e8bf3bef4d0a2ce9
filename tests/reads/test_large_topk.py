"""Limits above 16,384 in collections with `query_mode=large_topk`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import numpy as np
import pyarrow as pa
import pytest
from pymilvus import AnnSearchRequest, DataType, MilvusClient, MilvusException, RRFRanker

import elanus
from tests.support.servers import LocalServer

LARGE = {"query_mode": "large_topk"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row_count", "limit"), [(18_000, 17_000), pytest.param(200_000, 100_000, marks=pytest.mark.extended)]
)
def test_large_limits_are_exact_and_bounded_by_the_memory_budget(
    serve: Callable[..., LocalServer], row_count: int, limit: int
) -> None:
    vectors = np.random.default_rng(0).normal(size=(row_count, 8)).astype(np.float32)
    distances = ((vectors - vectors[0]) ** 2).sum(axis=1)
    with closing(MilvusClient(serve("--memory", "240M", "--processes", "1").uri)) as client:  # as by default
        schema = client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True).add_field("vector", DataType.FLOAT_VECTOR, dim=8)
        client.create_collection("c", schema=schema, num_shards=2, consistency_level="Strong", properties=LARGE)
        column = pa.FixedSizeListArray.from_arrays(vectors.ravel(), 8)
        elanus.write(client, "c", pa.table({"id": np.arange(row_count), "vector": column}))
        client.flush("c")
        client.create_index("c", client.prepare_index_params("vector", index_type="IVF_SQ8", metric_type="L2"))
        client.load_collection("c")

        (hits,) = client.search("c", vectors[:1], limit=limit, offset=5)
        assert len(set(hits.ids)) == limit
        assert np.allclose(distances[hits.ids], np.sort(distances)[5 : limit + 5], rtol=1e-4)
        assert len(client.query("c", "id >= 0", output_fields=["id"], limit=limit)) == limit
        search = AnnSearchRequest(vectors[:1], "vector", {}, limit)
        assert len(client.hybrid_search("c", [search], RRFRanker(), limit=limit)[0]) == limit

        with pytest.raises(MilvusException, match=r"should be in range \[1, 1000000\]"):
            client.search("c", vectors[:1], limit=1_000_001)
        with pytest.raises(MilvusException, match="this server's memory allows"):
            client.search("c", vectors[:1], limit=1_000_000)
        assert client.search("c", vectors[:1], limit=1)[0].ids == [0]

        client.drop_collection_properties("c", list(LARGE))
        with pytest.raises(MilvusException, match=r"should be in range \[1, 16384\]"):
            client.search("c", vectors[:1], limit=limit)
        with pytest.raises(MilvusException, match=r"should be in range \[1, 16384\]"):
            client.query("c", "id >= 0", limit=limit)
