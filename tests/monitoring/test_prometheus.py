"""A real Prometheus scrapes a server with several processes and a cluster, and the dashboard and the rules fit them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from pymilvus import MilvusClient

from tests.monitoring.support import Scrape, metrics_port, post, run_cluster
from tests.support.servers import LocalServer
from tests.support.services import Service, free_port
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]
FILES = ROOT / "deploy/helm/elanus/files"
RULES = yaml.safe_load((FILES / "alerts.yaml").read_text(encoding="utf-8"))["groups"][0]["rules"]
PANELS = json.loads((FILES / "dashboard.json").read_text(encoding="utf-8"))["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel.get("targets", ())]
RULE_TESTS = Path(__file__).with_name("alerts_test.yaml")
SAMPLE_ALL = ("--set", "monitoring.recall_sample_ratio=1")


def program(name: str) -> str:
    return shutil.which(name) or pytest.skip(f"needs {name}: apt-get install prometheus")


def test_rules_and_dashboard_use_documented_metrics() -> None:
    documented = set(re.findall(r"`(\w+)`", (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")))
    used = re.findall(r"\b(?:elanus|process)_\w+", " ".join([*QUERIES, *(rule["expr"] for rule in RULES)]))
    assert {re.sub("_(bucket|count|sum)$", "", name) for name in used} <= documented


def test_every_alert_has_advice_and_a_test() -> None:
    tested = RULE_TESTS.read_text(encoding="utf-8")
    for rule in RULES:
        assert rule["annotations"]["description"] and f'"{rule["alert"]}"' in tested, rule["alert"]


@pytest.mark.extended
def test_alerts_fire_when_they_should() -> None:
    done = subprocess.run([program("promtool"), "test", "rules", RULE_TESTS], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


class Prometheus(Service):
    """A Prometheus server that scrapes the processes with these start-up lines every second."""

    def __init__(self, directory: Path, announcements: list[str]) -> None:
        targets = [f"127.0.0.1:{metrics_port(one)}" for one in announcements]
        scrape = {"job_name": "elanus", "static_configs": [{"targets": targets}]}
        config = {"global": {"scrape_interval": "1s"}, "scrape_configs": [scrape]}
        (directory / "prometheus.yml").write_text(json.dumps(config), encoding="utf-8")
        port = free_port()
        flags = (
            f"config.file={directory}/prometheus.yml",
            f"storage.tsdb.path={directory}/tsdb",
            f"web.listen-address=127.0.0.1:{port}",
        )
        super().__init__([program("prometheus"), *(f"--{one}" for one in flags)], port, directory / "prometheus.log")

    def values(self, query: str) -> list[float]:
        """Return the numbers that a dashboard query yields, with every job and collection selected."""
        query = query.replace("$job", "elanus").replace("$collection", ".*").replace("$__rate_interval", "1m")
        url = f"http://127.0.0.1:{self.port}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        try:
            with urllib.request.urlopen(url) as response:
                found = json.load(response)["data"]["result"]
        except OSError as error:
            raise AssertionError(f"{query}: {error}") from error
        return [float(one["value"][1]) for one in found if one["value"][1] != "NaN"]


@contextmanager
def deployment(kind: str, folder: Path) -> Iterator[tuple[str, list[str]]]:
    """Yield the URI for clients, and the start-up line of each process that has a metrics port."""
    if kind == "cluster":
        with run_cluster(folder, *SAMPLE_ALL) as started:
            yield started
    else:
        server = LocalServer(folder / "data", "--processes", "2", "--metrics-port", "0", *SAMPLE_ALL, spawn=True)
        try:
            yield server.wait_ready().uri, [server.announcement]
        finally:
            server.stop()


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["standalone", "cluster"])
def test_every_dashboard_query_returns_data(kind: str, tmp_path: Path) -> None:
    program("prometheus")
    vectors, searches = np.random.default_rng(0).random((2000, 8)), 0
    with deployment(kind, tmp_path) as (uri, announcements), ExitStack() as stack:
        prometheus = Prometheus(tmp_path, announcements)
        stack.callback(prometheus.kill)
        client = stack.enter_context(closing(MilvusClient(uri)))
        client.create_collection("books", 8)
        client.insert("books", [{"id": number, "vector": one} for number, one in enumerate(vectors)])
        client.flush("books")

        def search() -> None:
            """Search on a new connection, which any process of the port may accept."""
            nonlocal searches
            body = json.dumps({"collectionName": "books", "data": [vectors[searches].tolist()]}).encode()
            with urllib.request.urlopen(f"{uri}/v2/vectordb/entities/search", body) as response:
                assert json.load(response)["code"] == 0
            searches += 1

        def check_panels() -> None:
            search()
            client.upsert("books", [{"id": 0, "vector": vectors[0]}])
            with ThreadPoolExecutor(16) as pool:  # Some of them wait in the queue.
                list(pool.map(partial(client.get, "books"), range(64)))
            assert [query for query in QUERIES if not prometheus.values(query)] == []
            assert len(prometheus.values("count by (instance, process) (elanus_up)")) == max(2, len(announcements))

        def check_sums() -> None:
            assert prometheus.values("sum(milvus_proxy_search_vectors_count)") == [searches]
            assert prometheus.values("elanus_collection_rows") == [len(vectors)]
            assert prometheus.values("min(up)") == [1]

        wait_until(check_panels, ignoring=AssertionError, pause_s=0.3)
        for _ in range(20):
            search()
        client.query("books", "id == 0", consistency_level="Strong")
        wait_until(check_sums, ignoring=AssertionError, pause_s=0.3)
        status: Any = post(uri, "status")
        assert (status["health"], status["requests"]["methods"]["Search"]["count"]) == ("ok", searches)
        assert post(uri, "log_level", level="error") == {"level": "error"}
        assert [one["logLevel"] for one in post(uri, "status")["nodes"]] == ["error"] * max(2, len(announcements))
        for announcement in announcements:
            page = Scrape(announcement).text
            linted = subprocess.run(
                [program("promtool"), "check", "metrics"], input=page, capture_output=True, text=True
            )
            assert [line for line in linted.stderr.splitlines() if not line.startswith("milvus_")] == []
