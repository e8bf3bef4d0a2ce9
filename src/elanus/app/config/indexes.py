"""The settings of vector indexes."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from elanus.app.config.sections import Section


class IndexSettings(Section, frozen=True, kw_only=True):
    """Vector indexes."""

    build_threads: Annotated[
        int,
        Meta(ge=0, le=1024, description="Threads of one index build; 0 means every core."),
    ] = 0
    spared_cores: Annotated[
        int,
        Meta(
            ge=0,
            le=1024,
            description="Cores that the build of a large graph leaves alone while somebody searches; it has them back "
            "a second after the last search.",
        ),
    ] = 1
    interim_enabled: Annotated[
        bool,
        Meta(description="Whether large segments that have no index yet, growing or sealed, get an interim one."),
    ] = True
    segment_ratio: Annotated[
        float,
        Meta(
            ge=0.0,
            description="Where a vector field is the clustering key: a search opens the nearest segments, so many "
            "times the square root of their number, and may miss neighbours in the others, as with Milvus's "
            "`queryNode.defaultSegmentFilterRatio`. 0: opens all that may hold one.",
        ),
    ] = 0.0
