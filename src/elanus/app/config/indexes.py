"""Vector index settings."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from elanus.app.config.sections import Section


class IndexSettings(Section, frozen=True, kw_only=True):
    """Vector indexes."""

    build_threads: Annotated[
        int,
        Meta(
            ge=0,
            le=1024,
            description="Threads per index build, and the cores that background tasks share; 0 uses every core.",
        ),
    ] = 0
    device: Annotated[
        str,
        Meta(
            pattern=r"^(cpu|cuda(:\d{1,3})?|torch-cpu)$",
            description="Where a data node links HNSW graphs: `cpu`, or a GPU, as `cuda` or `cuda:1`, which needs the "
            "extra `gpu`. `torch-cpu` runs the GPU's code on the CPU, for tests.",
        ),
    ] = "cpu"
    spared_cores: Annotated[
        int,
        Meta(
            ge=0,
            le=1024,
            description="Cores that index builds, flushes and merges leave free while searches are running. They "
            "always keep one, and take the others back one second after the last search.",
        ),
    ] = 1
    interim_enabled: Annotated[
        bool,
        Meta(
            description="Whether large growing or sealed segments get an interim index until their own index is built."
        ),
    ] = True
    segment_ratio: Annotated[
        float,
        Meta(
            ge=0.0,
            description="If the clustering key is a vector field, search only the nearest segments: this ratio times "
            "the square root of their number. Neighbours in other segments may be missed, as with "
            "Milvus's `queryNode.defaultSegmentFilterRatio`. 0 searches every segment that may hold a "
            "neighbour.",
        ),
    ] = 0.0

    @property
    def gpu(self) -> str:
        """The name of the PyTorch device, or an empty string."""
        return "" if self.device == "cpu" else self.device
