"""Plug-in distance metrics, registered under the entry point group `elanus.metrics`.

The entry point's name is the `metric_type` that clients use. Its value is a class that takes no constructor arguments
and implements `MetricExtension`. Built-in metrics cannot be overridden. A metric is code, not data: every process that
serves the collection needs the package installed.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

from elanus.base.entry_points import ExtensionError, load_extension

if TYPE_CHECKING:  # The command line reads schemas and settings without NumPy.
    import numpy as np
    import numpy.typing as npt

GROUP: Final = "elanus.metrics"


@runtime_checkable
class MetricExtension(Protocol):
    """A stateless metric over dense vectors. It is called from many threads concurrently."""

    @property
    def name(self) -> str:
        """The name that users write, in upper case."""
        ...

    @property
    def larger_is_better(self) -> bool:
        """Whether a larger score means more similar."""
        ...

    @property
    def float_ns(self) -> float:
        """Nanoseconds to score one dimension on one core; decides whether a search may run on the event loop."""
        ...

    def scores(self, query: npt.NDArray[np.float32], vectors: npt.NDArray[np.float32]) -> npt.NDArray[np.float32]:
        """Score a query (dim,) against a block of vectors (n, dim), returning shape (n,).

        A row's score must depend only on that row and the query, never on the rest of the block. NaN ranks worst.
        """
        ...


@cache
def find_metric_extension(name: str) -> MetricExtension | None:
    """Return the plug-in metric with this upper-case name, or None. Raises ExtensionError if it is unusable."""
    try:
        made = load_extension(GROUP, name)
    except ExtensionError as error:
        raise ExtensionError(f"metric type {error.message}") from error
    if made is None:
        return None
    if not isinstance(made, MetricExtension) or made.name != name:
        raise ExtensionError(f"metric type {name}: {type(made).__qualname__} does not implement a metric of that name")
    return made
