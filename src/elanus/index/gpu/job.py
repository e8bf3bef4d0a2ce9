"""What a build asks of a device, and the messages between a data node and its subprocess.

The codes and the links are in shared memory, which a message names by its path.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

import msgspec
import numpy as np
import numpy.typing as npt

TORCH_CPU: Final = "torch-cpu"
"""The name of PyTorch's CPU device. It is far slower than the graph kernel, so it serves only tests."""
DEGREE_MAX: Final = 64
"""The largest M for a device. Above it, `CANDIDATES_MAX` would leave HNSW's heuristic too little choice."""
CANDIDATES_MAX: Final = 256
CANDIDATES_PER_DEGREE_MIN: Final = 4


def count_candidates(degree: int, ef_construction: int) -> int:
    """Return how many of its nearest earlier rows each row chooses its links from."""
    return min(max(ef_construction, CANDIDATES_PER_DEGREE_MIN * degree), CANDIDATES_MAX)


class LinkTask(NamedTuple):
    """A graph to link. `codes` (n, dim) and the link `slots`, which are all -1, come from `Linker.allocate`.

    `order` has the rows to link, highest level first, and level i has the first `level_counts[i]` of them. For each of
    them, `offsets` has its first slot, and `terms` its part of a distance (`native.build.fill_terms`).
    """

    codes: npt.NDArray[np.uint8]
    slots: npt.NDArray[np.int32]
    order: npt.NDArray[np.int64]
    offsets: npt.NDArray[np.int64]
    terms: npt.NDArray[np.float32]
    level_counts: list[int]
    degree: int
    candidates: int


class Linker(Protocol):
    """The device that one build may link its graph on. The build's thread calls it."""

    def allocate[T: np.generic](self, dtype: type[T], count: int) -> npt.NDArray[T]:
        """Return a page-aligned array that the device can read and write."""
        ...

    def link(self, task: LinkTask) -> bool:
        """Fill `task.slots`, and report the progress. Return False if the CPU must do so, whatever they hold."""
        ...


class Describe(msgspec.Struct, tag=True):
    """Asks for the device's model, as text."""

    device: str


class Measure(msgspec.Struct, tag=True):
    """Asks how many int8 multiplications the device does in a second, as text."""

    device: str


class Start(msgspec.Struct, tag=True):
    """Starts a `LinkTask`. Its arrays are the paths of shared memory, or their bytes."""

    device: str
    codes: str
    dimension: int
    slots: str
    order: bytes
    offsets: bytes
    terms: bytes
    level_counts: list[int]
    degree: int
    candidates: int


class Continue(msgspec.Struct, tag=True):
    """Asks for the next step. Like `Start`, it is answered with the share that is done, as text: 1 at the end."""


type Request = Describe | Measure | Start | Continue
