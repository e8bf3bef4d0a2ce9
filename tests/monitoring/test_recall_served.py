"""Recall through a real server's clients, REST routes and metrics, and who may see it."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Callable

import pytest
from pymilvus import MilvusClient

import elanus
from tests.monitoring.support import Scrape, post
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

ROOT, READER = "root:Milvus", "reader:password"
QUERY = [1.0, 2.0]


@pytest.mark.extended
def test_recall_reaches_clients_and_only_those_who_may_search(serve: Callable[..., LocalServer]) -> None:
    server = serve("--access", "--metrics-port", "0", "--set", "monitoring.recall_sample_ratio=1")
    client, plain = elanus.connect(server.uri, token=ROOT), MilvusClient(server.uri, token=ROOT)
    for name in ("mine", "hidden"):
        client.create_collection(name, 2, consistency_level="Strong")
        client.insert(name, [{"id": number, "vector": [number, 1]} for number in range(50)])
    client.create_user("reader", "password")
    client.create_role("reader")
    client.grant_role("reader", "reader")
    client.grant_privilege_v2("reader", "Search", "mine")
    client.grant_privilege_v2("reader", "Query", "hidden")

    measured = {"params": {"enable_recall_calculation": True}}
    for one in (client, plain, client):
        assert list(one.search("mine", [QUERY, QUERY], search_params=measured).recalls) == [1.0, 1.0]
        assert one.search("mine", [QUERY]).recalls is None
    assert client.explain("mine", [QUERY], search_params=measured).recalls == [1.0]
    body = json.dumps({"collectionName": "mine", "data": [QUERY], "searchParams": measured}).encode()
    request = urllib.request.Request(
        f"{server.uri}/v2/vectordb/entities/search", body, {"Authorization": f"Bearer {ROOT}"}
    )
    with urllib.request.urlopen(request) as response:
        assert json.load(response)["recalls"] == [1.0]

    def reported(token: str) -> list[str]:
        return [one["collection"] for one in post(server.uri, "recall", token)["estimates"]]

    def check_both_are_sampled() -> None:
        client.search("hidden", [QUERY])
        assert reported(ROOT) == ["hidden", "mine"]

    wait_until(check_both_are_sampled, ignoring=AssertionError, pause_s=0.3)
    assert reported(READER) == ["mine"]
    assert post(server.uri, "recall", READER, collectionName="hidden") == 403
    page = Scrape(server.announcement)
    assert page.sum("elanus_recall", value="mean") == 2 and "hidden" not in page.text
    client.close()
    plain.close()
