"""Joins the columns of a table that has one column per dimension (`emb_0`, `emb_1`, …) into a column of vectors."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.readers.table_chunks import TableChunk
from elanus.exchange.values.vector_inference import VECTOR_NAME, VECTOR_NUMBERS_MIN

UNNAMED_COLUMNS_MIN: Final = 64
"""Fewer numbered columns may be the questions of a survey or the weeks of a year, unless their name says otherwise."""
_NUMBERED: Final = re.compile(r"(.*?)[ _.-]?(\d+)", re.ASCII)
_FRACTION: Final = r"^[-+]?\d*[.,]\d+(?:[eE][-+]?\d+)?$"


def join_dimensions(chunks: Iterable[TableChunk], note: Callable[[str], None]) -> Iterator[TableChunk]:
    """Yield the chunks with each run of dimension columns, as found in the first chunk, replaced by one column."""
    runs: dict[str, list[str]] | None = None
    for chunk in chunks:
        runs = _find_runs(chunk) if runs is None else runs
        columns = dict(chunk.columns)
        for name, parts in runs.items():
            note(f"the columns {parts[0]} to {parts[-1]} are read as one vector, {name}")
            missing = pa.nulls(len(chunk.lines))
            columns[name] = _join([columns.pop(part, missing) for part in parts])
        yield chunk._replace(columns=columns)


def _find_runs(chunk: TableChunk) -> dict[str, list[str]]:
    """Return the dimension columns in order, by the name of their vector."""
    numbered: dict[str, dict[int, str]] = defaultdict(dict)
    for name in chunk.columns:
        if match := _NUMBERED.fullmatch(name):
            numbered[match[1]][int(match[2])] = name
    runs: dict[str, list[str]] = {}
    for prefix, names in numbered.items():
        is_named = VECTOR_NAME.search(prefix) is not None
        count_min = VECTOR_NUMBERS_MIN if is_named or prefix.lower() in ("", "dim") else UNNAMED_COLUMNS_MIN
        parts = [names[number] for number in sorted(names)]
        vector = prefix if is_named else "vector"
        is_run = count_min <= len(names) == max(names) - min(names) + 1
        if is_run and vector not in (*chunk.columns, *runs) and all(_has_fraction(chunk.columns[one]) for one in parts):
            runs[vector] = parts
    return runs


def _has_fraction(column: pa.Array) -> bool:
    if pa.types.is_large_string(column.type):
        return bool(pc.any(pc.match_substring_regex(column, _FRACTION)).as_py())
    return bool(pa.types.is_floating(column.type) or pa.types.is_decimal(column.type))


def _join(parts: list[pa.Array]) -> pa.Array:
    """Return lists of numbers, or texts if a part is text. A null becomes NaN, which makes its row invalid."""
    if any(pa.types.is_large_string(part.type) for part in parts):
        texts = [pc.replace_substring(pc.fill_null(part.cast(pa.large_string()), "nan"), ",", ".") for part in parts]
        opening, closing, comma, nothing = pa.array(["[", "]", ",", ""], pa.large_string())
        return pc.binary_join_element_wise(opening, pc.binary_join_element_wise(*texts, comma), closing, nothing)
    matrix = np.column_stack([part.cast(pa.float32(), safe=False).to_numpy(zero_copy_only=False) for part in parts])
    return pa.LargeListArray.from_arrays(pa.array(np.arange(len(matrix) + 1) * len(parts)), pa.array(matrix.ravel()))
