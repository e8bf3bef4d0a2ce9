"""Clients of a server's monitoring interfaces, and a cluster to monitor."""

from __future__ import annotations

import json
import os
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from tests.support import forked
from tests.support.services import start_etcd


def post(uri: str, route: str, token: str = "", **body: Any) -> Any:
    """Return the data of a route below /elanus/, or the HTTP status or Milvus code of a failure."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with urllib.request.urlopen(
            urllib.request.Request(f"{uri}/elanus/{route}", json.dumps(body).encode(), headers)
        ) as response:
            reply = json.load(response)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    return reply["code"] or reply["data"]


def metrics_port(announcement: str) -> int:
    return int(announcement.rpartition("metrics on port ")[2].split(",")[0])


class Scrape:
    """A metrics page."""

    def __init__(self, announcement: str) -> None:
        with urllib.request.urlopen(f"http://127.0.0.1:{metrics_port(announcement)}/metrics") as response:
            self.text: str = response.read().decode()
        self._samples = [one for family in text_string_to_metric_families(self.text) for one in family.samples]

    def sum(self, name: str, **labels: str) -> float:
        """Sum the samples with these labels. The parser appends `_total` to counters that lack it, as Milvus's do."""
        named = [one for one in self._samples if one.name in (name, f"{name}_total")]
        found = [one.value for one in named if labels.items() <= one.labels.items()]
        assert found, f"no sample of {name} has {labels}"
        return sum(found)


@contextmanager
def run_cluster(folder: Path, *flags: str) -> Iterator[tuple[str, list[str]]]:
    """Run one process of each role, and yield the proxy's URI and their start-up lines."""
    with ExitStack() as stack:
        etcd = start_etcd(folder)
        stack.callback(etcd.kill)
        shared = ("--meta", f"etcd://127.0.0.1:{etcd.port}/monitored", "--store", f"file://{folder}/objects", *flags)
        announcements = []
        for role in ("streaming", "query", "data", "coordinator", "proxy"):
            own = ("--port", "0", "--processes", "1", "--metrics-port", "0", "--cache", str(folder / role))
            log = stack.enter_context((folder / f"{role}.log").open("w+"))
            process = forked.Forked(["run", role, *shared, *own], log.fileno(), os.environ)
            stack.enter_context(process.stdout)
            stack.callback(process.wait)
            stack.callback(process.kill)
            announcements.append(process.stdout.readline().strip())
            assert " on " in announcements[-1], (folder / f"{role}.log").read_text()
        yield "http://" + announcements[-1].partition(" on ")[2].split(",")[0], announcements
