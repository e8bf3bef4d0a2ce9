"""The adapters of the released read path return what today's reader does."""

from __future__ import annotations

from importlib import import_module
from typing import Any

import numpy as np
from elanus.search.grouping.segment_search import GroupedSearch
from msgspec.structs import replace

from elanus.base.runtime.offload import LoopBudget
from elanus.expr import parse_filter
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.index.scan.brute_force import search_exact
from elanus.model.reads import Grouping
from elanus.model.requests import Consistency, QueryRequest, SearchRequest
from elanus.model.types import ConsistencyLevel, DataType, Metric
from elanus.nodes.proxy.reads.search_plan import search_plan
from elanus.quotas.rates import Quota
from elanus.segment.reader import Visibility
from elanus.testing.client import STRONG, Client, row
from elanus.testing.harness.standalone import Options, World, play

EVENTUALLY = Consistency(level=ConsistencyLevel.EVENTUALLY)
QUERIES = np.array([[2.2, 0.0]], np.float32)
SEARCH = SearchRequest(
    collection="c", queries=QUERIES, query_type=DataType.FLOAT_VECTOR, params={"topk": "3"}, consistency=EVENTUALLY
)


async def fill(world: World) -> None:
    client = Client(world)
    await client.create()
    await client.insert([row(key, key // 100) for key in range(300)])
    await client.count()


def test_inline_reads() -> None:
    async def scenario(world: World) -> None:
        await fill(world)
        proxy: Any = world.process.proxy
        query = QueryRequest(collection="c", filter="id in [4, 1]", consistency=EVENTUALLY)
        assert proxy.read_inline(Quota.SEARCH, SEARCH).keys.values.tolist() == [2, 3, 1]
        assert proxy.read_inline(Quota.QUERY, query).fields[0].column.values.tolist() == [1, 4]
        assert proxy.read_inline(Quota.QUERY, replace(query, consistency=STRONG)) is None

    play(scenario, Options())


def test_reads_of_a_segment() -> None:
    async def scenario(world: World) -> None:
        await fill(world)
        plan = search_plan(await world.process.proxy._cache.get(SEARCH), SEARCH)
        vector = replace(plan.vector, queries=QUERIES)
        read = replace(plan.read, vector=vector)
        (shard,) = world.process.streaming.shards()
        (reader,) = shard.view.growing_readers()
        execution: Any = world.process.streaming._execution
        visibility = Visibility(shard.last_timestamp)
        vectors = reader.vectors(vector.field_id)

        bound = import_module("elanus.search.plan.bound")
        search = bound.bind_plan(execution.plan([reader], read, shard.schema, MATCH_ALL, visibility), LoopBudget())
        assert [key for _, key, _, _ in search.locate(QUERIES + 5)] == [7, 8, 6]
        by_key = parse_filter("id in [1]", shard.schema)
        lookup = bound.bind_plan(execution.plan([reader], plan.read, shard.schema, by_key, visibility), LoopBudget())
        assert lookup.locate(np.array([9])) == [(0.0, 9, 9, reader)]
        assert execution.mask(reader, by_key, visibility, vector.field_id).count == 1

        search = import_module("elanus.search.execute").SegmentSearch(
            reader, vector, Metric.L2, vectors, None, (), None, None
        )
        best = search_exact(vectors, QUERIES, search.first_k, Metric.L2)
        hits = execution.as_hits(search, best, (), 0)
        assert hits.keys.values.tolist() == [2, 3, 1] and search.next_k(search.first_k, best, hits) == 0
        assert not execution.larger_is_better(vector)

        async def nearest(queries: Any, k: int, mask: Any = None) -> Any:
            return search_exact(vectors, QUERIES[queries], k, Metric.L2, mask)

        grouping = Grouping(field_id=shard.schema.fields[2].field_id, data_type=DataType.INT64)
        for rest in ((300, False, nearest), (None, False, nearest, None)):
            groups = await GroupedSearch(reader, vector, grouping, *rest).run(read)
            assert groups.keys.values.tolist() == [2, 100, 200]

        names = "field metric larger_is_better limit offset k params radius range_filter round_decimal ignore_growing"
        names += " partition_ids outputs clock iterator grouping"
        fields = {name: getattr(plan, name) for name in names.split()}
        first_plan = import_module("elanus.nodes.proxy.plan").SearchPlan(**fields)
        assert {name: getattr(first_plan, name) for name in fields} == fields

    play(scenario, Options())
