"""TEXT values stored outside their rows read like inline ones, through merges and in released file formats."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.limits import MIB
from elanus.model.columns import Column
from elanus.model.segment import FileRef, TextFile
from elanus.segment.formats import text_files
from elanus.segment.formats.files import ScalarFile, encode_texts, open_texts
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.formats.text_files import (
    TextLocatorColumn,
    TextSource,
    concatenate_texts,
    plan_text_layout,
    texts_of,
)
from elanus.testing.client import python_values

STORED = Path(__file__).parent / "stored"
PARTS = st.lists(
    st.tuples(st.lists(st.one_of(st.none(), st.text(max_size=6)), max_size=6), st.sampled_from([0, 1, 10 * MIB])),
    min_size=1,
    max_size=4,
)


def part_of(texts: list[str | None], file_bytes: int, number: int) -> Column:
    """Return a text column, either in memory or stored in a file in reverse order."""
    valid = np.array([text is not None for text in texts], np.bool_)
    if not file_bytes:
        return Column(pa.array([text or "" for text in texts], pa.large_string()), None if valid.all() else valid)
    present = [text for text in texts if text is not None][::-1]
    with patch.object(text_files, "CHUNK_BYTES", 8):
        data = b"".join(encode_texts(pa.array(present, pa.large_string())))
    file = TextFile(FileRef(f"text-{number}", file_bytes, 0), len(present))
    positions = np.where(valid, len(present) - np.cumsum(valid), 0)
    return TextLocatorColumn(
        [TextSource(ResidentFile(open_texts(data, "t")), file)], Column(positions, None if valid.all() else valid)
    )


@pytest.mark.extended
@given(PARTS, st.data())
def test_moved_texts_still_match_their_rows(parts: list[tuple[list[str | None], int]], data: st.DataObject) -> None:
    columns = [part_of(texts, file_bytes, number) for number, (texts, file_bytes) in enumerate(parts)]
    texts = [text for part, _ in parts for text in part]
    whole = concatenate_texts(columns)
    assert python_values(whole) == texts
    start = data.draw(st.integers(0, len(texts)))
    assert python_values(whole.slice(start, len(texts) + 1)) == texts[start:]
    rows = np.array(data.draw(st.permutations(range(len(texts))))[start:], np.int64)
    chosen, expected = whole.select_locators(rows), [texts[row] for row in rows]
    assert python_values(chosen) == python_values(whole.take(rows)) == expected

    arrangement = plan_text_layout(chosen)
    files = {source.file: source for source in chosen.sources}
    copied = TextSource(ResidentFile(texts_of(chosen, arrangement.copied)))
    assert (
        python_values(TextLocatorColumn([*map(files.get, arrangement.files), copied], arrangement.positions))
        == expected
    )
    # A reused file is large and holds only texts of these rows.
    assert sum(file.text_count for file in arrangement.files) + len(arrangement.copied) == len(
        [text for text in expected if text is not None]
    )
    assert all(file.file.size_bytes > MIB for file in arrangement.files)


def test_reading_a_text_decompresses_few_others() -> None:
    listed = [f"line {number} " * 500 for number in range(200)] + ["x" * 300_000, "short", "y" * 300_000]
    texts = pa.array(listed, pa.large_string())
    bounds = text_files.chunk_bounds(texts).tolist()
    sizes = [sum(map(len, listed[start:stop])) for start, stop in pairwise(bounds)]
    assert (bounds[0], bounds[-4:]) == (0, [200, 201, 202, 203])
    assert max(sizes[:-3]) <= 2 * text_files.CHUNK_BYTES
    data = b"".join(encode_texts(texts))
    assert len(data) < texts.nbytes / 8
    assert open_texts(data, "t").take(pa.array([201, 0, 202])).to_pylist() == [listed[201], listed[0], listed[202]]


def test_stored_texts_can_be_read() -> None:
    """The fixture is a segment merged from two others, whose text files it reuses."""
    scalars = ScalarFile((STORED / "scalars.parquet").read_bytes(), "scalars")
    files = [open_texts((STORED / f"text-102-{number}.arrow").read_bytes(), "texts") for number in (0, 1)]
    column = TextLocatorColumn([TextSource(ResidentFile(texts)) for texts in files], scalars.column(102))
    assert python_values(column) == ["from the first", "ein zweiter 🦊", None, "", "from the first, too"]
