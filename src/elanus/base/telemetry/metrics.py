"""Counters, gauges and histograms with sub-microsecond updates, and their Prometheus exposition.

Values are plain attributes: nothing is imported, locked or formatted until a scrape (`Registry.render`, Prometheus text
format 0.0.4). Updates come from the event loop and from pool threads. Each is a single read-modify-write with no call
in between, which CPython does not interrupt.

Look up a metric once, at import or construction, and hold on to its labelled child; never look one up per request.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, Final

from elanus.base.errors import check

LABEL_SETS_MAX: Final = 10_000
"""Cardinality limit of one metric. Exceeding it means that a label carries an unbounded id."""
SECONDS_BUCKETS: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
)


class Counter:
    """A value that only increases."""

    __slots__ = ("value",)
    kind = "counter"

    def __init__(self) -> None:
        self.value = 0.0

    def inc(self, amount: float = 1.0) -> None:
        """Add a non-negative amount."""
        self.value += amount

    def samples(self) -> Iterator[tuple[str, str, float]]:
        """Yield (name suffix, extra label, value) for each line."""
        yield "", "", self.value


class Gauge:
    """A value that goes up and down, or that is computed at scrape time."""

    __slots__ = ("_source", "value")
    kind = "gauge"

    def __init__(self) -> None:
        self.value = 0.0
        self._source: Callable[[], float] | None = None

    def set(self, value: float) -> None:
        self.value = value

    def inc(self, amount: float = 1.0) -> None:
        """Add an amount of either sign."""
        self.value += amount

    def set_function(self, function: Callable[[], float]) -> None:
        """Take the value from `function` at each scrape."""
        self._source = function

    def samples(self) -> Iterator[tuple[str, str, float]]:
        """Yield (name suffix, extra label, value) for each line."""
        yield "", "", self.value if self._source is None else float(self._source())


class Histogram:
    """Counts of observations per bucket, and their sum. `bounds` are ascending inclusive upper bounds."""

    __slots__ = ("bounds", "counts", "sum")
    kind = "histogram"

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    def samples(self) -> Iterator[tuple[str, str, float]]:
        """Yield (name suffix, extra label, value) for each line; buckets are cumulative."""
        total = 0
        for label, count in zip(_bucket_labels(self.bounds), self.counts, strict=True):
            total += count
            yield "_bucket", label, total
        yield "_sum", "", self.sum
        yield "_count", "", total


class Family[M: Counter | Gauge | Histogram]:
    """One metric name with its children, one per set of label values."""

    def __init__(self, name: str, text: str, labels: tuple[str, ...], make: Callable[[], M]) -> None:
        self.name = name
        self.text = text
        self.labels = labels
        self._make = make
        self._children: dict[tuple[str, ...], M] = {}

    def of(self, *values: str) -> M:
        """Return the child for these label values, in the order of `labels`, creating it on first use."""
        child = self._children.get(values)
        if child is None:
            check(len(values) == len(self.labels), f"{self.name} has labels {self.labels}, got {values}")
            check(len(self._children) < LABEL_SETS_MAX, f"{self.name} has too many label sets")
            child = self._children[values] = self._make()
        return child

    def drop(self, *values: str) -> None:
        """Remove the child of an entity that no longer exists. A missing child is not an error."""
        self._children.pop(values, None)

    def lines(self) -> Iterator[str]:
        """Yield the family's lines in the Prometheus text format."""
        yield f"# HELP {self.name} {self.text}"
        yield f"# TYPE {self.name} {self._make().kind}"
        for values, child in list(self._children.items()):
            pairs = [f'{label}="{_escape(value)}"' for label, value in zip(self.labels, values, strict=True)]
            for suffix, extra, value in child.samples():
                inside = ",".join([*pairs, extra] if extra else pairs)
                yield (
                    f"{self.name}{suffix}{{{inside}}} {_number(value)}"
                    if inside
                    else (f"{self.name}{suffix} {_number(value)}")
                )


class Registry:
    """All metrics of a process or simulated node. Registering a name twice returns the same family."""

    def __init__(self) -> None:
        self._families: dict[str, Family[Any]] = {}

    def counter(self, name: str, text: str, labels: tuple[str, ...] = ()) -> Family[Counter]:
        """Register a counter family; the name should end in `_total`."""
        return self._family(name, text, labels, Counter)

    def gauge(self, name: str, text: str, labels: tuple[str, ...] = ()) -> Family[Gauge]:
        """Register a gauge family."""
        return self._family(name, text, labels, Gauge)

    def histogram(
        self, name: str, text: str, labels: tuple[str, ...] = (), bounds: Sequence[float] = SECONDS_BUCKETS
    ) -> Family[Histogram]:
        """Register a histogram family; the name should end in its unit."""
        return self._family(name, text, labels, lambda: Histogram(bounds))

    def render(self) -> str:
        """Return all metrics in the Prometheus text format 0.0.4."""
        return "".join(f"{line}\n" for name in sorted(self._families) for line in self._families[name].lines())

    def clear(self) -> None:
        """Remove the children of all families, in a registry that is filled again at each scrape."""
        for family in self._families.values():
            family._children.clear()

    def _family[M: Counter | Gauge | Histogram](
        self, name: str, text: str, labels: tuple[str, ...], make: Callable[[], M]
    ) -> Family[M]:
        found = self._families.get(name) or self._families.setdefault(name, Family(name, text, labels, make))
        check(found.labels == labels, f"{name} is already registered with labels {found.labels}")
        return found


METRICS: Final = Registry()
"""The registry of this process."""


@cache
def _bucket_labels(bounds: tuple[float, ...]) -> tuple[str, ...]:
    return tuple(f'le="{_number(bound)}"' for bound in (*bounds, float("inf")))


def _number(value: float) -> str:
    if value == float("inf"):
        return "+Inf"
    return str(int(value)) if value == int(value) and abs(value) < 1e15 else repr(value)


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
