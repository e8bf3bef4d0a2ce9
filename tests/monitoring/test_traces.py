"""Traces reach an OTLP receiver as one tree over all roles, below the caller's span."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from pymilvus import MilvusClient
from pymilvus.grpc_gen import milvus_pb2, milvus_pb2_grpc

from tests.monitoring.support import post, run_cluster
from tests.support.servers import LocalServer
from tests.support.services import free_port
from tests.support.waiting import wait_until

CALLER_SPAN = "00f067aa0ba902b7"


class Receiver:
    """An OTLP/HTTP endpoint and the batches that it has received."""

    def __init__(self, port: int) -> None:
        self.flags = (
            "--set",
            f"monitoring.trace_endpoint=http://127.0.0.1:{port}",
            "--set",
            "monitoring.trace_ratio=0",
        )
        self.batches: list[bytes] = []

    def spans(self) -> list[tuple[str, Any]]:
        """Return every span with the name of its service."""
        return [
            (attributes(resource.resource)["service.name"], span)
            for batch in list(self.batches)
            for resource in ExportTraceServiceRequest.FromString(batch).resource_spans
            for scope in resource.scope_spans
            for span in scope.spans
        ]


def attributes(owner: Any) -> dict[str, str]:
    return {one.key: one.value.string_value for one in owner.attributes}


def own_receiver(directory: Path) -> Iterator[Receiver]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
            receiver.batches.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        receiver = Receiver(server.server_port)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield receiver
        server.shutdown()


def collector(directory: Path) -> Iterator[Receiver]:
    """Build and run the receiver of the OpenTelemetry Collector."""
    go, port = shutil.which("go") or pytest.skip("needs go"), free_port()
    flags = ("-gcflags=all=-N -l", "-o", str(directory / "collector"))  # Without optimization, it builds faster.
    subprocess.run([go, "build", *flags, "."], cwd=Path(__file__).with_name("collector"), check=True)
    with subprocess.Popen([directory / "collector", f"127.0.0.1:{port}"], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline() == b"ready\n"
        receiver = Receiver(port)
        reader = threading.Thread(target=receiver.batches.extend, args=(map(base64.b64decode, process.stdout),))
        reader.start()
        yield receiver
        process.kill()
        reader.join()


@pytest.fixture
def receiver(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Receiver]:
    yield from getattr(request, "param", own_receiver)(tmp_path)


def fill(uri: str) -> None:
    with closing(MilvusClient(uri)) as client:
        client.create_collection("books", 2, consistency_level="Strong")
        client.insert("books", [{"id": number, "vector": [number, 1], "owner": "ada"} for number in range(50)])
        client.flush("books")
        wait_until(lambda: is_served(uri), ignoring=AssertionError, pause_s=0.3)


def is_served(uri: str) -> None:
    assert [bool(one["nodes"] and one["id"]) for one in post(uri, "segments", collectionName="books")["segments"]] == [
        True
    ]


def search(uri: str, traceparent: str) -> None:
    body = json.dumps({"collectionName": "books", "data": [[1, 2]], "filter": 'owner != "grace"'}).encode()
    request = urllib.request.Request(f"{uri}/v2/vectordb/entities/search", body, {"traceparent": traceparent})
    with urllib.request.urlopen(request) as response:
        assert json.load(response)["code"] == 0


@pytest.mark.extended
@pytest.mark.parametrize("receiver", [own_receiver, pytest.param(collector, marks=pytest.mark.soak)], indirect=True)
def test_search_in_a_cluster_is_one_trace_over_three_roles(receiver: Receiver, tmp_path: Path) -> None:
    def check(uri: str, number: int) -> Any:
        search(uri, f"00-{number:032x}-{CALLER_SPAN}-01")
        found = [(service, span) for service, span in receiver.spans() if span.name == "sealed"]
        assert found
        return found[0][1].trace_id

    numbers = iter(range(1, 10_000))
    with run_cluster(tmp_path, *receiver.flags) as (uri, _):
        fill(uri)
        trace_id = wait_until(lambda: check(uri, next(numbers)), ignoring=AssertionError, pause_s=0.3)
    trace = {span.span_id: (service, span) for service, span in receiver.spans() if span.trace_id == trace_id}
    assert {service for service, _ in trace.values()} == {"elanus-proxy", "elanus-streaming", "elanus-query"}
    roots = [span for _, span in trace.values() if span.parent_span_id not in trace]
    assert {span.parent_span_id.hex() for span in roots} == {CALLER_SPAN}
    (root,) = (span for span in roots if span.name == "Search")
    assert attributes(root).items() >= {"db.collection.name": "books", "db.query.text": "owner != ?"}.items()
    crossings = set()
    for service, span in trace.values():
        if span not in roots:
            above, parent = trace[span.parent_span_id]
            assert parent.start_time_unix_nano - 10 <= span.start_time_unix_nano
            assert span.start_time_unix_nano <= span.end_time_unix_nano <= parent.end_time_unix_nano + 10
            crossings |= {(above, service)} if above != service else set()
    assert crossings == {("elanus-proxy", "elanus-streaming"), ("elanus-streaming", "elanus-query")}
    assert not any(b"grace" in batch for batch in receiver.batches)


@pytest.mark.slow
def test_caller_decides_on_sampling_and_a_stop_sends_the_rest(
    receiver: Receiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=pod-7")
    server = LocalServer(tmp_path / "data", *receiver.flags).wait_ready()
    try:
        fill(server.uri)
        for header in (f"00-{1:032x}-{CALLER_SPAN}-00", "nonsense", f"00-{0:032x}-{CALLER_SPAN}-01"):
            search(server.uri, header)
        with grpc.insecure_channel(server.address) as channel:
            stub = milvus_pb2_grpc.MilvusServiceStub(channel)
            for number, name in ((2, "books"), (3, "missing")):
                metadata = [("traceparent", f"00-{number:032x}-{CALLER_SPAN}-01"), ("tracestate", "ot=th:8")]
                request = milvus_pb2.QueryRequest(collection_name=name, expr='id > 47 or readers["grace"] == true')
                stub.Query(request, metadata=metadata)
    finally:
        assert server.stop() == 0
    roots = [span for _, span in receiver.spans() if span.parent_span_id.hex() == CALLER_SPAN]
    assert {span.trace_id[-1] for _, span in receiver.spans()} == {2, 3}
    assert [(span.name, span.status.code == span.status.STATUS_CODE_ERROR) for span in roots] == [
        ("Query", False),
        ("Query", True),
    ]
    assert [attributes(span).get("error.type") for span in roots] == [None, "100"]
    assert {span.trace_state for _, span in receiver.spans()} == {"ot=th:8"}
    sent = b"".join(receiver.batches)
    assert b"pod-7" in sent and b"elanus.path" in sent and b"grace" not in sent


@pytest.mark.extended
def test_unreachable_receiver_fails_no_request(tmp_path: Path) -> None:
    server = LocalServer(tmp_path, *Receiver(free_port()).flags).wait_ready()
    try:
        fill(server.uri)
        search(server.uri, f"00-{1:032x}-{CALLER_SPAN}-01")
    finally:
        assert server.stop() == 0
    assert server.errors().count("trace.export_failed") == 1 and "Traceback" not in server.errors()
