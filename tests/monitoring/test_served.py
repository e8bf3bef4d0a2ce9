"""A real server's status, metrics and logs, and what each user may see of them."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from pymilvus import MilvusClient, MilvusException

import elanus as package
from elanus.app.config.settings import ClusterSettings, Settings
from elanus.app.server.process_report import setting_values
from tests.monitoring.support import Scrape, post
from tests.support.servers import LocalServer, elanus

ROOT, READER, WATCHER = "root:Milvus", "reader:password", "watcher:password"
VECTOR = [0.123456, 0.5, 0.5, 0.5]


def fill(client: MilvusClient, name: str) -> None:
    client.create_collection(name, 4, consistency_level="Strong")
    client.insert(name, [{"id": number, "vector": [number, 1, 2, 3], "owner": "ada"} for number in range(50)])
    client.search(name, [VECTOR, VECTOR], 'owner != "grace"', limit=3)
    client.query(name, 'id in [41, 42] or readers["grace"] == true')


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    """A server that logs every request. `reader` may search `mine`, and `watcher` monitors but sees no collection."""
    settings = ("access.enabled=true", "monitoring.slow_query_s=0", "monitoring.request_log=all", "logging.format=json")
    flags = [word for one in settings for word in ("--set", one)]
    server = LocalServer(tmp_path_factory.mktemp("guarded"), "--metrics-port", "0", *flags).wait_ready()
    try:
        client = MilvusClient(server.uri, token=ROOT)
        fill(client, "mine")
        fill(client, "hidden")
        for user, privilege, collection in (("reader", "Search", "mine"), ("watcher", "MonitorServer", "*")):
            client.create_user(user, "password")
            client.create_role(user)
            client.grant_role(user, user)
            client.grant_privilege_v2(user, privilege, collection, db_name="*" if collection == "*" else "default")
        yield server
    finally:
        server.kill()


@pytest.mark.extended
def test_status_shows_each_user_their_part(guarded: LocalServer) -> None:
    root, reader, watcher = (post(guarded.uri, "status", token) for token in (ROOT, READER, WATCHER))
    assert [(one["name"], one["rows"]) for one in root["collections"]] == [("hidden", 50), ("mine", 50)]
    assert (root["mode"], root["version"], root["health"]) == ("standalone", package.__version__, "ok")
    assert root["nodes"][0]["disk"]["totalBytes"] > 0 < root["nodes"][0]["memory"]["usedBytes"]
    assert root["requests"]["methods"]["Insert"]["count"] == 2
    assert ([one["name"] for one in reader["collections"]], reader["totals"]["rows"]) == (["mine"], 50)
    assert (reader["monitors"], reader["nodes"], reader["channels"], reader["requests"]["methods"]) == (
        False,
        [],
        [],
        {},
    )
    assert watcher["nodes"] and watcher["channels"]
    assert "hidden" not in json.dumps(reader) and watcher["totals"] == root["totals"]
    assert post(guarded.uri, "status") == 401


@pytest.mark.slow
def test_routes_need_their_privilege(guarded: LocalServer) -> None:
    uri = guarded.uri
    assert (
        post(uri, "segments", READER, collectionName="mine")
        == post(uri, "segments", READER, collectionName="no")
        == 403
    )
    assert post(uri, "segments", ROOT, collectionName="no") == 100
    assert post(uri, "segments", ROOT, collectionName="mine")["segments"][0]["rows"] == 50
    assert post(uri, "settings", READER) == post(uri, "log_level", READER) == 403
    assert {one["name"]: one["value"] for one in post(uri, "settings", WATCHER)["settings"]}["access.enabled"] == "true"
    assert post(uri, "log_level", WATCHER, level="debug") == 403
    assert post(uri, "log_level", WATCHER) == {"level": "warning"}
    assert post(uri, "log_level", ROOT, level="loud") == 1801


@pytest.mark.slow
def test_slow_queries_have_shape_and_profile_and_follow_their_collection(guarded: LocalServer) -> None:
    uri = guarded.uri
    (query,) = post(uri, "slow_queries", READER)["queries"]
    assert (query["method"], query["collection"], query["user"]) == ("Search", "mine", "")
    assert query["shape"].items() >= {"filter": "owner != ?", "limit": 3, "queries": 2}.items()
    assert '"vector_search"' in json.dumps(query["profile"])
    assert post(uri, "slow_queries", READER, collectionName="hidden") == 403
    assert post(uri, "slow_queries", WATCHER)["queries"] == []
    everything = post(uri, "slow_queries", ROOT, collectionName="hidden")["queries"]
    assert [(one["method"], one["user"]) for one in everything] == [("Query", "root"), ("Search", "root")]
    for output in (json.dumps(everything), guarded.errors()):
        assert "grace" not in output and "0.123456" not in output and "41, 42" not in output

    client = MilvusClient(uri, token=ROOT)
    fill(client, "old")
    for _ in range(3):
        client.search("old", [VECTOR], consistency_level="Eventually")
    assert '"vector_search"' in json.dumps(post(uri, "slow_queries", ROOT, limit=1))
    client.drop_collection("old")
    client.create_collection("old", 4)
    client.grant_privilege_v2("reader", "Search", "old", db_name="default")
    try:
        assert [one["collection"] for one in post(uri, "slow_queries", READER)["queries"]] == ["mine"]
        assert post(uri, "slow_queries", ROOT, limit=1)["queries"][0]["dropped"]
    finally:
        client.drop_collection("old")


@pytest.mark.slow
def test_privilege_to_query_is_enough_for_a_collections_slow_queries(guarded: LocalServer) -> None:
    client = MilvusClient(guarded.uri, token=ROOT)
    client.grant_privilege_v2("watcher", "Query", "mine", db_name="default")
    try:
        (query,) = post(guarded.uri, "slow_queries", WATCHER, collectionName="mine")["queries"]
        assert query["method"] == "Query" and '"path": ["?", "?"]' in json.dumps(query["profile"])
        assert post(guarded.uri, "slow_queries", WATCHER, collectionName="hidden") == 403
    finally:
        client.revoke_privilege_v2("watcher", "Query", "mine", db_name="default")


@pytest.mark.slow
def test_access_log_and_log_level(guarded: LocalServer) -> None:
    def events(name: str) -> list[dict[str, object]]:
        return [one for one in map(json.loads, guarded.errors().splitlines()) if one["event"] == name]

    assert post(guarded.uri, "segments", READER, collectionName="hidden") == 403
    expected = {"method": "ListSegments", "user": "reader", "collection": "hidden", "code": 65535}
    assert events("request")[-1].items() >= expected.items()
    assert post(guarded.uri, "status", "reader:guess") == 401
    assert events("request")[-1].items() >= {"method": "/elanus/status", "code": 1800}.items()
    assert "guess" not in guarded.errors()
    assert events("query.slow")[0]["stages_ms"]
    client = MilvusClient(guarded.uri, token=ROOT)
    client.flush("mine")
    assert post(guarded.uri, "log_level", ROOT, level="info") == {"level": "info"}
    client.flush("hidden")
    post(guarded.uri, "log_level", ROOT, level="warning")
    assert len(events("shard.flushed")) == 1


@pytest.mark.slow
def test_metrics_port_names_no_collection_under_access_control(guarded: LocalServer) -> None:
    scrape = Scrape(guarded.announcement)
    assert "hidden" not in scrape.text and '"mine"' not in scrape.text
    collection_id = post(guarded.uri, "status", READER)["collections"][0]["id"]
    assert scrape.sum("elanus_collection_rows", collection=collection_id) == 50


@pytest.mark.slow
def test_status_command(guarded: LocalServer) -> None:
    shown = elanus("status", guarded.uri, "--token", ROOT).stdout
    assert shown.startswith(f"{guarded.uri}: ok") and "default.mine" in shown and "memory of node" in shown
    assert "MonitorServer" in elanus("status", guarded.uri, "--token", READER).stdout
    refused = elanus("status", guarded.uri)
    assert refused.returncode and "--token" in refused.stderr


@pytest.mark.extended
def test_watch_continues_while_the_server_is_down(tmp_path: Path) -> None:
    server = LocalServer(tmp_path).wait_ready()
    command = [sys.executable, "-m", "elanus", "status", server.uri, "--watch", "--json", "--interval", "0.05"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        try:
            assert watch.stdout is not None
            healths = (json.loads(line)["health"] for line in watch.stdout)
            assert next(healths) == "ok"
            server.kill()
            assert "unavailable" in healths and next(healths) == "unavailable"
        finally:
            watch.kill()
            server.kill()


@pytest.mark.slow
def test_status_of_a_directory(tmp_path: Path) -> None:
    client = package.connect(str(tmp_path / "my.db"))
    fill(client, "books")
    report = json.loads(elanus("status", str(tmp_path / "my.db"), "--json").stdout)
    client.close()
    assert (report["mode"], report["totals"]["rows"]) == ("embedded", 50)


@pytest.mark.slow
def test_metrics_count_what_clients_did_within_the_label_limit(tmp_path: Path) -> None:
    server = LocalServer(tmp_path, "--metrics-port", "0", "--set", "monitoring.collections_max=1").wait_ready()
    try:
        client = MilvusClient(server.uri)
        for name in ("first", "second", "third"):
            fill(client, name)
        client.upsert("first", [{"id": number, "vector": VECTOR} for number in range(45, 60)])
        client.delete("first", ids=[0, 1])
        with pytest.raises(MilvusException):
            client.query("first", "id >")
        scrape = Scrape(server.announcement)
    finally:
        server.kill()
    assert '"second"' not in scrape.text and "third" not in scrape.text
    assert [scrape.sum("elanus_collection_rows", collection=name) for name in ("first", "_other")] == [58, 100]
    assert scrape.sum("milvus_rootcoord_entity_num", status="total") == 158
    assert scrape.sum("elanus_collection_request_errors_total") == 1
    written = [scrape.sum(f"milvus_proxy_{kind}_vectors_count") for kind in ("insert", "upsert", "delete", "search")]
    assert written == [150, 15, 2, 6]
    statuses = ("total", "success", "fail")
    assert [scrape.sum("milvus_proxy_req_count", function_name="Query", status=one) for one in statuses] == [4, 3, 1]
    seconds = scrape.sum("elanus_call_seconds_sum", method="Search")
    assert scrape.sum("milvus_proxy_sq_latency_sum", query_type="search") == pytest.approx(1000 * seconds)


def test_settings_hide_the_secrets_in_urls() -> None:
    cluster = ClusterSettings(meta="etcd://me:se@c/ret@host:1/x", wal="kafka://host/p?sasl.password=secret&a=secret")
    values = {one.name: one.value for one in setting_values(Settings(cluster=cluster))}
    assert values["cluster.meta"] == "etcd://***@host:1/x"
    assert values["cluster.wal"] == "kafka://host/p?sasl.password=***&a=***"
