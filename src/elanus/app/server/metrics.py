"""A server's Prometheus metrics: its calls, its components' counters, and its process.

Names follow Prometheus conventions: the unit comes last, and counters end in `_total`. The page is rendered on demand;
between scrapes a call costs one dictionary lookup.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

import elanus
from elanus.base.platform import SYSTEM
from elanus.base.telemetry.metrics import METRICS, Counter, Histogram, Registry
from elanus.model.status import MethodCounts

READS = frozenset(("Search", "HybridSearch", "Query"))
"""Latency-sensitive calls, to which long background work yields."""


class ServerMetrics:
    """One server's registry. Roles may add families of their own to `registry`."""

    def __init__(self, fault: Callable[[], str]) -> None:
        """`fault` returns why the server cannot serve, or an empty string."""
        self.registry = Registry()
        self.fault = fault
        self.read_count = self.call_count = 0
        """The number of reads served."""
        self.on_failure: Callable[[str, int, float], None] = lambda *_: None
        """Gets what `observe` does, for each call that failed."""
        self._calls = self.registry.counter(
            "elanus_calls_total", "Calls that ended, by method and Milvus error code (0: success).", ("method", "code")
        )
        self._seconds = self.registry.histogram(
            "elanus_call_seconds", "Latency from a decoded request to its encoded reply.", ("method",)
        )
        self._children: dict[tuple[str, int], tuple[Counter, Histogram]] = {}
        self.loop_delayed = (
            self.registry.histogram(
                "elanus_loop_delay_seconds", "Event loop lag, which adds to the latency of every call."
            )
            .of()
            .observe
        )
        self.certificates = self.registry.gauge(
            "elanus_certificate_end_seconds", "Expiry time of a certificate, in Unix seconds.", ("setting",)
        )
        self.registry.gauge("elanus_info", "Always 1; the label is the version.", ("version",)).of(
            elanus.__version__
        ).set(1)
        self.registry.gauge("elanus_up", "1 while the server can serve.").of().set_function(
            lambda: 0.0 if fault() else 1.0
        )
        self.registry.gauge("elanus_resident_bytes", "Resident memory of the process.").of().set_function(
            resident_bytes
        )
        self.registry.gauge("elanus_cpu_seconds", "CPU time of the process since it started.").of().set_function(
            cpu_seconds
        )

    def observe(self, method: str, code: int, seconds: float) -> None:
        """Record one completed call."""
        self.call_count += 1
        if method in READS:
            self.read_count += 1
        found = self._children.get((method, code))
        if found is None:
            found = self._children[method, code] = self._calls.of(method, str(code)), self._seconds.of(method)
        found[0].value += 1
        found[1].observe(seconds)
        if code:
            self.on_failure(method, code, seconds)

    def client_requests(self) -> dict[str, MethodCounts]:
        """Return the counts of the calls from clients."""
        errors: dict[str, int] = {}
        for (method, code), (counter, _) in self._children.items():
            errors[method] = errors.get(method, 0) + (int(counter.value) if code else 0)
        return {
            method: MethodCounts(count=sum(one.counts), errors=errors[method], sum_s=one.sum, buckets=tuple(one.counts))
            for (method, _), (_, one) in self._children.items()
            if is_client_call(method)
        }

    def render(self) -> bytes:
        """Render this server's and the process-wide metrics as Prometheus text."""
        return (self.registry.render() + METRICS.render()).encode()


def is_client_call(method: str) -> bool:
    """Return whether clients call this method. The calls between nodes have a dot in their name."""
    return "." not in method


def merge_pages(own: bytes, others: Mapping[str, bytes]) -> bytes:
    """Merge several processes' metrics pages, labelling the samples of `others` with their key as `process`."""
    families: dict[str, list[str]] = {}
    for process, page in (("", own), *others.items()):
        name, is_known = "", False
        for line in page.decode().splitlines():
            if line.startswith("# HELP "):
                name = line.split(" ", 3)[2]
                is_known = name in families
            if not line.startswith("#"):
                families[name].append(_add_label(line, process) if process else line)
            elif not is_known:
                families.setdefault(name, []).append(line)
    return "".join(f"{line}\n" for lines in families.values() for line in lines).encode()


def _add_label(sample: str, process: str) -> str:
    name, brace, rest = sample.partition("{")
    if brace:
        return f'{name}{{process="{process}",{rest}'
    name, _, value = sample.partition(" ")
    return f'{name}{{process="{process}"}} {value}'


def resident_bytes() -> float:
    """Return the process's resident memory."""
    return SYSTEM.resident_bytes()


def cpu_seconds() -> float:
    """Return the process's user plus system CPU time."""
    return time.process_time()
