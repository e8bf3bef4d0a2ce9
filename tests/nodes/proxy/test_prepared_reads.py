"""A proxy's cached search plan holds no state from the request that created it."""

from __future__ import annotations

import asyncio

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.model.reads import ShardRead
from elanus.model.requests import Consistency, SearchRequest
from elanus.model.ttl import TTL_PROPERTY
from elanus.model.types import ConsistencyLevel
from tests.nodes.proxy.fake_roles import Bench
from tests.nodes.proxy.requests import ID, NAME, RANK, VECTOR, collection, ids, insert, schema, search, vectors

SEARCHES = st.builds(
    search,
    st.lists(st.sampled_from([[0, 0], [3, 1]]), min_size=1, max_size=2),
    limit=st.sampled_from([1, 3]),
    params=st.sampled_from([{}, {"offset": "2"}, {"radius": "9.5"}, {"ignore_growing": "true"}]),
    filter=st.sampled_from(["", "rank > 3", "id in {some}"]),
    templates=st.sampled_from([{"some": [1, 2]}, {"some": [4]}]),
    output_fields=st.sampled_from([(), ("name",), ("rank", "name")]),
    consistency=st.sampled_from([Consistency(), Consistency(ConsistencyLevel.STRONG), Consistency(use_default=True)]),
)


def told(read: ShardRead) -> tuple[ShardRead, list[list[float]]]:
    """Return a comparable form of a read."""
    assert read.vector is not None
    vector = msgspec.structs.replace(read.vector, queries=None)
    return msgspec.structs.replace(read, vector=vector), read.vector.queries.tolist()


@settings(max_examples=25, deadline=None)
@given(st.lists(SEARCHES, min_size=2, max_size=6))
def test_shard_reads_do_not_depend_on_earlier_searches(asked: list[SearchRequest]) -> None:
    async def main() -> None:
        bench = Bench()
        await collection(bench, schema(ID, VECTOR, NAME, RANK), properties={TTL_PROPERTY: "9"})
        await bench.proxy.insert(insert(ids(range(6)), vectors([[n, 0] for n in range(6)])))
        for one in asked:
            await bench.proxy.search(one)
        combined, bench.node.reads = bench.node.reads, []
        for one in asked:
            await bench.proxy.invalidate(0)
            await bench.proxy.search(one)
        assert list(map(told, combined)) == list(map(told, bench.node.reads))

    asyncio.run(main())
