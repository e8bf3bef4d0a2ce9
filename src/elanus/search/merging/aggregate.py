"""Query aggregation with GROUP BY: partial results per segment, merged at each level.

A partial result is a table with one row per group: the group's values, then the aggregate states. `count` and `sum`
add up, `min` and `max` compare, and `avg` is carried as a sum and a count until it is finished. NULL forms its own
group and is skipped by every aggregate except `count(*)`; the sum of no values is NULL. A query fails if an integer
sum, partial or final, does not fit INT64. `path_values` turns the values at a JSON path into such columns.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import check
from elanus.base.limits import QUERY_GROUP_COUNT_MAX
from elanus.expr.column_source import Scope
from elanus.expr.execution.json_shredding import Shred, classify_values, scalars
from elanus.model.columns import BINARY, STRING, Column, Rows, arrow_type, from_arrow, to_arrow
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.reads import Aggregate, Aggregation, JsonPath, QueryResult
from elanus.model.schema import CollectionSchema
from elanus.search.merging.path_values import STATE_FUNCTIONS, combine_states, encode_sort_keys, list_state_inputs
from elanus.segment.reader import SegmentReader

_MERGED = {"count": "sum", "sum": "sum", "min": "min", "max": "max"}
type _Source = tuple[int, JsonPath]


def partial_groups(reader: SegmentReader, rows: Rows, aggregation: Aggregation, read_timestamp: int) -> QueryResult:
    """Return the partial aggregates of these rows of one segment."""
    valued = {
        *aggregation.group_keys,
        *(
            (aggregate.field_id, aggregate.path)
            for aggregate in aggregation.aggregates
            if aggregate.function != "count"
        ),
    }
    inputs: dict[_Source, pa.Array | Shred] = {}
    for field_id, path in _list_sources(aggregation):
        needs_values = (field_id, path) in valued
        if path:
            inputs[field_id, path] = scalars(Scope(reader, rows), field_id, path, texts=needs_values)
        elif needs_values:
            inputs[field_id, path] = to_arrow(reader.column(field_id).take(rows))
        else:
            inputs[field_id, path] = _presence(reader, field_id, rows)
    return _partial(inputs, len(rows), aggregation, read_timestamp)


def _presence(reader: SegmentReader, field_id: int, rows: Rows) -> pa.Array:
    """Return a dummy array with the field's nulls, so that counting does not read the values."""
    valid = reader.column(field_id).valid
    return pa.array(np.zeros(len(rows), np.int8), mask=None if valid is None else ~valid[rows])


def no_groups(schema: CollectionSchema, aggregation: Aggregation, read_timestamp: int) -> QueryResult:
    """Return the partial aggregates of an empty input."""
    inputs: dict[_Source, pa.Array | Shred] = {}
    for field_id, path in _list_sources(aggregation):
        field = schema.field_by_id(field_id)
        check(field is not None, f"no field {field_id}")
        assert field is not None
        value_type = arrow_type(field.data_type, field.element_type)
        inputs[field_id, path] = classify_values([]) if path else pa.array([], value_type)
    return _partial(inputs, 0, aggregation, read_timestamp)


def _list_sources(aggregation: Aggregation) -> list[_Source]:
    aggregated = [(aggregate.field_id, aggregate.path) for aggregate in aggregation.aggregates if aggregate.field_id]
    return list(dict.fromkeys([*aggregation.group_keys, *aggregated]))


def _partial(
    inputs: Mapping[_Source, pa.Array | Shred], row_count: int, aggregation: Aggregation, read_timestamp: int
) -> QueryResult:
    keys = [inputs[source] for source in aggregation.group_keys]
    arrays = [to_arrow(encode_sort_keys(key)) if isinstance(key, Shred) else key for key in keys]
    for aggregate in aggregation.aggregates:
        values = (
            inputs[aggregate.field_id, aggregate.path] if aggregate.field_id else pa.array(np.zeros(row_count, np.int8))
        )
        if isinstance(values, Shred):
            arrays += map(to_arrow, list_state_inputs(aggregate.function, values))
        elif aggregate.function == "avg":
            arrays += [pc.cast(values, pa.float64(), safe=False), values]
        else:
            arrays.append(values)
    names = _group_names(aggregation)
    folds = _list_folds(aggregation)
    table = pa.Table.from_arrays(arrays, [*names, *(name for name, _ in folds)])
    return _fold(table, names, folds, read_timestamp)


def merge_aggregates(parts: Sequence[QueryResult], aggregation: Aggregation) -> QueryResult:
    """Merge several partial aggregates."""
    names = _group_names(aggregation)
    folds = [(name, _MERGED[function]) for name, function in _list_folds(aggregation)]
    tables = [
        pa.Table.from_arrays([to_arrow(column) for column in part.groups], [*names, *(name for name, _ in folds)])
        for part in parts
    ]
    return _fold(pa.concat_tables(tables), names, folds, max(part.read_timestamp for part in parts))


def finalize_aggregates(found: QueryResult, aggregation: Aggregation) -> tuple[list[Column], list[Column]]:
    """Return the group keys and the final aggregates, in the requested order. The count of no rows is 0."""
    group_count = len(aggregation.group_field_ids)
    states = iter(found.groups[group_count:])
    results = [
        finish_aggregate(aggregate, [next(states) for _ in list_state_functions(aggregate)])
        for aggregate in aggregation.aggregates
    ]
    return list(found.groups[:group_count]), results


def finish_aggregate(aggregate: Aggregate, states: Sequence[Column]) -> Column:
    """Compute an aggregate's final values from its intermediate columns (`states`), such as avg from sum and count."""
    if aggregate.function == "avg":
        return _divide(*states)
    if aggregate.function == "count":
        return Column(states[0].values)
    return combine_states(aggregate.function, states) if aggregate.path else states[0]


def _group_names(aggregation: Aggregation) -> list[str]:
    return [f"g{position}" for position in range(len(aggregation.group_field_ids))]


def list_state_functions(aggregate: Aggregate) -> tuple[str, ...]:
    """Return the function of each of the aggregate's intermediate columns."""
    is_composite = aggregate.path or aggregate.function == "avg"
    return STATE_FUNCTIONS[aggregate.function] if is_composite else (aggregate.function,)


def _list_folds(aggregation: Aggregation) -> list[tuple[str, str]]:
    """Return (column name, aggregate function) for each intermediate column, such as an average's sum and count."""
    functions = [function for aggregate in aggregation.aggregates for function in list_state_functions(aggregate)]
    return [(f"s{position}", function) for position, function in enumerate(functions)]


def _fold(table: pa.Table, names: list[str], folds: Sequence[tuple[str, str]], read_timestamp: int) -> QueryResult:
    checked = [name for name, function in folds if function == "sum" and table.schema.field(name).type == pa.int64()]
    estimates = [(f"{name}_float", "sum") for name in checked]
    if checked:
        floats = [pc.cast(table.column(name), pa.float64(), safe=False) for name in checked]
        table = pa.Table.from_arrays([*table.columns, *floats], [*table.column_names, *dict(estimates)])
    grouped = _aggregate(table, names, [*folds, *estimates])
    for name in checked:
        check_sums(from_arrow(grouped[f"{name}_sum"]).values, from_arrow(grouped[f"{name}_float_sum"]).values)
    if grouped.num_rows > QUERY_GROUP_COUNT_MAX:
        raise RequestError(
            f"the query has more than {QUERY_GROUP_COUNT_MAX} groups; narrow the filter or group by fewer fields"
        )
    columns = [*names, *(f"{name}_{function}" for name, function in folds)]
    groups = tuple(map(from_arrow, grouped.select(columns).columns))
    return QueryResult(row_count=grouped.num_rows, groups=groups, read_timestamp=read_timestamp)


def _aggregate(table: pa.Table, names: list[str], folds: list[tuple[str, str]]) -> pa.Table:
    """Group by the columns in `names`. Strings are grouped by their codes, as Arrow's fast hash table requires."""
    dictionaries = {}
    for name in names:
        if table[name].type in (STRING, BINARY) and table.num_rows:
            encoded = table[name].dictionary_encode().combine_chunks()
            dictionaries[name] = encoded.dictionary
            table = table.drop_columns(name).append_column(name, encoded.indices)
    grouped = table.group_by(names, use_threads=False).aggregate(folds)
    for name, dictionary in dictionaries.items():
        grouped = grouped.drop_columns(name).append_column(name, dictionary.take(grouped[name]))
    return grouped


def check_sums(sums: np.ndarray, estimates: np.ndarray) -> None:
    """Raise BadParameterError if an INT64 sum has wrapped around. `estimates` are the same sums in float64.

    A wrapped sum is off by a multiple of 2**64, far more than the rounding error of an estimate.
    """
    if (np.abs(estimates - sums) > 2.0**63).any():
        raise BadParameterError("sum overflows Int64; use avg and count, or a narrower filter")


def _divide(sums: Column, counts: Column) -> Column:
    valid = np.asarray(counts.values) > 0
    values = np.divide(sums.values, counts.values, out=np.zeros(len(valid), np.float64), where=valid)
    return Column(values, None if valid.all() else valid)
