"""The metrics page counts calls by code and reports whether the server is up."""

from __future__ import annotations

from elanus.app.server.metrics import ServerMetrics, merge_pages


def test_page() -> None:
    fault = ""
    metrics = ServerMetrics(lambda: fault)
    metrics.observe("Search", 0, 0.0004)
    metrics.observe("Search", 100, 0.2)
    page = metrics.render().decode()
    assert 'elanus_calls_total{method="Search",code="0"} 1\n' in page
    assert 'elanus_calls_total{method="Search",code="100"} 1\n' in page
    assert 'elanus_call_seconds_bucket{method="Search",le="0.0005"} 1\n' in page
    assert 'elanus_call_seconds_count{method="Search"} 2\n' in page
    assert "elanus_up 1\n" in page
    fault = "the log is closed"
    assert "elanus_up 0\n" in metrics.render().decode()


def test_processes_share_a_page() -> None:
    own = b'# HELP a_total A.\n# TYPE a_total counter\na_total{code="0"} 1\n# HELP up Up.\n# TYPE up gauge\nup 1\n'
    other = own + b"# HELP b B.\n# TYPE b gauge\nb 3\n"
    assert merge_pages(own, {"2": other, "3": b""}).decode().splitlines() == [
        *("# HELP a_total A.", "# TYPE a_total counter", 'a_total{code="0"} 1', 'a_total{process="2",code="0"} 1'),
        *("# HELP up Up.", "# TYPE up gauge", "up 1", 'up{process="2"} 1'),
        *("# HELP b B.", "# TYPE b gauge", 'b{process="2"} 3'),
    ]


def test_memory_is_plausible() -> None:
    (line,) = (x for x in ServerMetrics(str).render().decode().splitlines() if x.startswith("elanus_resident_bytes"))
    assert 10**7 < float(line.split()[1]) < 10**11
