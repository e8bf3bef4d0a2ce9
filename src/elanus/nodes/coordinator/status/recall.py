"""Combines the proxies' recall samples into one estimate for each index."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

import msgspec

from elanus.meta.records import Collection
from elanus.model.properties import read_property
from elanus.model.recall import (
    TARGET_RECALL,
    IndexRecall,
    RecallEstimate,
    RecallPoint,
    RecallReport,
    RecallSums,
    current,
    merged_periods,
)


def recall_report(
    collections: Iterable[Collection], database_name: Callable[[int], str], measured: Iterable[IndexRecall]
) -> RecallReport:
    """Return the estimates under the collections' current names. Samples of dropped indexes are left out."""
    by_index = defaultdict[tuple[int, int], list[RecallSums]](list)
    for one in measured:
        by_index[one.collection_id, one.index_id] += one.periods
    estimates = [
        RecallEstimate(
            **msgspec.structs.asdict(current(periods)),
            database=database_name(collection.database_id),
            collection=collection.name,
            collection_id=str(collection.collection_id),
            field=index.field_name,
            field_id=index.field_id,
            index=index.index_type,
            target=read_property(collection.properties, TARGET_RECALL),
            history=tuple(map(RecallPoint.of, periods)),
        )
        for collection in collections
        for index in collection.indexes
        if (periods := merged_periods(by_index.get((collection.collection_id, index.index_id), ())))
    ]
    return RecallReport(estimates=tuple(sorted(estimates, key=lambda one: (one.database, one.collection, one.field))))
