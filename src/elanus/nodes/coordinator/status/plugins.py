"""Warns of the collections whose index type, metric or analyzer is not installed."""

from __future__ import annotations

from collections.abc import Iterator

from elanus.index.registry import plugin_fault
from elanus.meta.records import Collection
from elanus.model.status import CRITICAL, StatusWarning
from elanus.text.fields import analyzer_fault


def plugin_warnings(record: Collection, database: str) -> Iterator[StatusWarning]:
    """Yield a warning for each index or analyzer of the collection that this process cannot use."""
    for problem, advice in _find_problems(record):
        yield StatusWarning(
            severity=CRITICAL,
            kind="plugin_missing",
            message=f"collection {database}.{record.name}: {problem}",
            advice=f"No row is lost. Install the package on every node and restart{advice}.",
            database=database,
            collection=record.name,
        )


def _find_problems(record: Collection) -> Iterator[tuple[str, str]]:
    for field in record.schema.fields:
        if fault := analyzer_fault(field):
            yield f"the analyzer of {field.name} is unavailable: {fault}", ""
        for index in record.indexes:
            if index.field_id == field.field_id and (fault := plugin_fault(index.params, field)):
                yield f"the plug-in of index {index.name} is missing: {fault}", ", or replace the index"
