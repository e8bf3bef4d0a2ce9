"""Reads files as chunks of columns, from text formats, whose types must be inferred, and from typed formats.

`typed_columns` lists the types that the columns of typed formats have.
"""

from __future__ import annotations

import gzip
import json
import mmap
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa

from elanus.base.platform import SYSTEM
from elanus.exchange.errors import UnreadableError, reporting_parser_errors
from elanus.exchange.export_origin import ExportOrigin, read_origin
from elanus.exchange.notes import Note, Option
from elanus.exchange.readers.array_files import ARRAY_EXTENSIONS, open_arrays
from elanus.exchange.readers.chunk_spool import ChunkSpool
from elanus.exchange.readers.columnar_files import read_arrow, read_parquet
from elanus.exchange.readers.delimited import blocks_of, find_dialect, note_joined_lines
from elanus.exchange.readers.dimension_columns import join_dimensions
from elanus.exchange.readers.directories import Shard, find_shards, has_shards, partition_types, survey_shards
from elanus.exchange.readers.json_tables import batch_of, rows_of_document
from elanus.exchange.readers.lancedb_chroma import stored_table
from elanus.exchange.readers.table_chunks import Block, Layout, TableChunk, split_chunks
from elanus.exchange.readers.table_detection import SAMPLE_ROWS, HeaderLines, find_layout, parse_header
from elanus.exchange.readers.text_encodings import (
    UndecodableError,
    choose_encoding,
    open_bytes,
    require_known_encoding,
)
from elanus.exchange.readers.typed_columns import normalize_batch
from elanus.exchange.readers.workbooks import read_sheet
from elanus.exchange.values.vector_inference import parse_plain_vectors
from elanus.model.types import DataType
from elanus.rows.csv_escapes import BACKSLASH_ADVICE
from elanus.rows.from_json import WrittenValueError
from elanus.rows.hive_partitions import fit_to_fields, parse_directories
from elanus.rows.json_reader import json_objects_of
from elanus.rows.table_listing import PARQUET_HEAD_BYTES, TableFiles, is_parquet

_BATCH_ROWS: Final = 4096
_HEAD_BYTES: Final = 4096
_OBJECT: Final = msgspec.json.Decoder(dict[str, Any])
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_SHEETS: Final = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
_PARQUET: Final = (".parquet", ".pq")
_ARROW: Final = (".arrow", ".feather", ".ipc")
_OBJECTS: Final = (".json", ".geojson", ".jsonl", ".ndjson")
_SHARDS: Final = (*_PARQUET, *_ARROW, *_OBJECTS, ".csv", ".tsv", *ARRAY_EXTENSIONS, *_SHEETS)
_UNSUPPORTED: Final = re.compile(
    r"\.(pkl|pickle|pt|pth|safetensors|faiss|index|bin|fbin|u8bin|mat|orc|avro|sqlite3?|db|zip|tar|tgz|7z|bz2|xz|zst|pdf|docx"
    r"|png|jpe?g|gif|webp|bmp|tiff?|heic|mp[34]|wav|mov)$"
)
"""Binary formats that would otherwise be taken for text in an unknown encoding."""


class TextFileOptions(NamedTuple):
    """The user's options for text files and workbooks. Empty values are detected."""

    encoding: str = ""
    separator: str = ""
    sheet: str = ""
    header: str = ""
    offers_guess: bool = False
    """Whether a person confirms the proposal, which may then rest on a guess of the encoding."""
    are_several: bool = False
    """Whether they apply to several files."""


class TableSource(NamedTuple):
    """One input file.

    Each call of `read` starts from the beginning. `is_text` means that all values are untyped text. `notes` lists what
    was skipped, and is complete after a full read. `is_json` means that the format distinguishes documents from
    strings, so no string is parsed as JSON. `metric` is the vectors' metric, if the file names one. `array_rows` is the
    number of rows of a file of arrays. `has_points` means that a point is decimal, unless a number says otherwise.
    """

    path: str
    is_text: bool
    has_points: bool
    read: Callable[[], Iterator[TableChunk]]
    notes: list[str]
    is_json: bool = False
    metric: str = ""
    array_rows: int = 0
    origin: ExportOrigin | None = None
    """Set for a Parquet file of `elanus export`."""
    is_literal: bool = False
    """The table is in memory. Its names are never changed, and its strings never parsed."""
    numeric_columns: frozenset[str] = frozenset()
    """The columns of a workbook that have fractions in numeric cells, which are spelled with a point."""
    row_number_column: str = ""
    """The column that only numbers the rows of a matrix."""
    guessed_encoding: str = ""


def open_sources(
    paths: Sequence[str], choices: TextFileOptions, find_fields: Callable[[], Mapping[str, DataType]] = dict
) -> list[list[TableSource]]:
    """Open each path, which may be a directory of shards. Rows that get numbers are numbered across all files.

    `find_fields` returns the target's fields that directories may fill. It is called only if one names a column.
    """
    find_fields = cache(find_fields)
    listings = [_list_shards(path, find_fields) for path in paths]
    types = partition_types([shard for shards, _ in listings for shard in shards])
    groups: list[list[TableSource]] = []
    choices = choices._replace(are_several=sum(len(shards) for shards, _ in listings) > 1)
    first_id, spool = 0, ChunkSpool()
    for shards, notes in listings:
        sources = []
        for shard in shards:
            source = open_source(shard.path, choices, first_id, spool)
            sources.append(_with_partition(source, shard.partition, types))
            first_id += sources[-1].array_rows
        sources[0].notes.extend(notes)
        groups.append(sources)
    return groups


def is_table_directory(path: str, excluded: Path | None) -> bool:
    """Return whether `open_sources` finds a table's files in a directory, apart from those below `excluded`."""
    if stored_table(path) is not None:
        return True
    return has_shards(path, _SHARDS, excluded)


def find_table_files(path: str, excluded: Path | None, is_skipped: Callable[[Path], bool]) -> TableFiles:
    """Return the files of tables in a directory, without those below `excluded` and in skipped directories."""
    return survey_shards(path, _SHARDS, excluded, is_skipped)


def _list_shards(path: str, find_fields: Callable[[], Mapping[str, DataType]]) -> tuple[list[Shard], list[str]]:
    if not os.path.isdir(path) or stored_table(path) is not None:
        return [Shard(path, {})], []
    with reporting_parser_errors(path):
        shards, notes = find_shards(path, _SHARDS)
    outer = parse_directories(SYSTEM.absolute_path(path).split("/"))
    if not outer and not any(shard.partition for shard in shards):
        return shards, notes
    fields = find_fields()
    return [Shard(shard.path, fit_to_fields(outer, shard.partition, fields)) for shard in shards], notes


def _with_partition(
    source: TableSource, partition: Mapping[str, str | None], types: Mapping[str, pa.DataType]
) -> TableSource:
    """Add a constant column for each value in the file's path. `types` apply unless the file is untyped text."""
    values = {name: pa.scalar(value, pa.large_string()) for name, value in partition.items()}
    if not source.is_text:
        values = {name: value.cast(types[name]) for name, value in values.items()}

    def read() -> Iterator[TableChunk]:
        for chunk in source.read():
            for name in sorted(values.keys() & chunk.columns.keys()):
                _note(source.notes, f"{name} is read from the file, not from its directory's name")
            added = {name: pa.repeat(value, len(chunk.lines)) for name, value in values.items()}
            yield chunk._replace(columns={**added, **chunk.columns})

    return source._replace(read=read) if partition else source


def open_source(path: str, choices: TextFileOptions, first_id: int = 0, spool: ChunkSpool | None = None) -> TableSource:
    """Open a file as Parquet if it starts so, and else in the format that its extension names.

    The rows of a lone matrix are numbered from `first_id`. The chunks of a text file stay in the `spool`.
    Raises UnreadableError or OSError, also while it is read.
    """
    with reporting_parser_errors(path):
        source = _open(path, choices, first_id)
    is_parsed = source.is_text or source.is_json
    if choices.header and not source.is_text:
        raise UnreadableError(Note(f"{path} names its columns itself: ", Option("header"), " is for CSV and workbooks"))

    def read() -> Iterator[TableChunk]:
        with reporting_parser_errors(path):
            chunks = join_dimensions(source.read(), partial(_note, source.notes))
            yield from map(_with_vectors, chunks) if is_parsed else chunks

    return source._replace(read=(spool or ChunkSpool()).cache(read) if is_parsed else read)


def _with_vectors(chunk: TableChunk) -> TableChunk:
    parsed = {name: parse_plain_vectors(column) for name, column in chunk.columns.items()}
    return chunk._replace(vectors={name: lists for name, lists in parsed.items() if lists is not None})


def _open(path: str, choices: TextFileOptions, first_id: int) -> TableSource:
    notes: list[str] = []
    name, header = path.lower().removesuffix(".gz"), parse_header(choices.header)
    if choices.sheet and os.path.exists(path) and not name.endswith((*_SHEETS, ".json")):
        if not choices.are_several:
            raise UnreadableError(Note(f"{path} has no sheets: ", Option("sheet"), " is for workbooks and .json files"))
        choices = choices._replace(sheet="")
    if (batches := stored_table(path)) is not None:
        return _typed_source(path, batches, notes)
    if not os.path.exists(path):
        raise UnreadableError(f"{path}: there is no such file")
    if path.lower().endswith(_PARQUET) or _starts_as_parquet(path):
        return _typed_source(path, partial(read_parquet, path), notes)._replace(origin=read_origin(path))
    if unsupported := _UNSUPPORTED.search(name):
        raise UnreadableError(f"{path}: {unsupported[0]} files are not supported; save it as {', '.join(_SHARDS)}")
    if name.endswith((*ARRAY_EXTENSIONS, *_PARQUET, *_ARROW, *_SHEETS)) and name != path.lower():
        raise UnreadableError(f"{path}: only text files may be gzipped; decompress it first")
    if name.endswith(ARRAY_EXTENSIONS) or os.path.isdir(path):
        table = open_arrays(path, first_id)
        source = _typed_source(path, table.batches, table.notes)
        return source._replace(metric=table.metric, array_rows=table.row_count, row_number_column=table.number_column)
    if name.endswith(_ARROW):
        return _typed_source(path, partial(read_arrow, path), notes)
    if name.endswith(_SHEETS):
        sheet = read_sheet(path, notes, choices.sheet, header)
        source = _text_source(path, lambda: iter((sheet.block,)), sheet.layout, notes, has_points=False)
        return source._replace(numeric_columns=sheet.numeric_columns)
    encoding, is_guessed = _choose_encoding(path, choices, notes)
    if name.endswith(_OBJECTS):
        are_lines = name.endswith((".jsonl", ".ndjson"))
        source = _typed_source(path, partial(_objects, path, are_lines, encoding, choices.sheet, notes), notes)
        source = source._replace(is_json=True)
    else:
        source = _open_delimited(path, encoding, choices.separator, header, notes)
    return source._replace(guessed_encoding=encoding if is_guessed else "")


def _choose_encoding(path: str, choices: TextFileOptions, notes: list[str]) -> tuple[str, bool]:
    """Return a text file's encoding, and whether it is a guess that the user must confirm. Raises UnreadableError."""
    require_known_encoding(choices.encoding)
    try:
        with open_bytes(path) as file:
            return choose_encoding(file, choices.encoding, spares_utf8=choices.are_several, subject=path), False
    except UndecodableError as error:
        if choices.encoding or not (choices.offers_guess and error.fault.guess):
            raise
        notes.append(error.fault.describe_offer())
        return _choose_encoding(path, choices._replace(encoding=error.fault.guess), notes)[0], True


def _open_delimited(
    path: str, encoding: str, separator: str, header: HeaderLines | None, notes: list[str]
) -> TableSource:
    dialect = find_dialect(path, encoding, separator, 0 if header is None else header.first)
    if not dialect.has_quotes:
        cause = f"some follow a backslash; {BACKSLASH_ADVICE}" if dialect.has_backslashes else "some enclose no value"
        notes.append(f"its quotes are kept as text, since {cause}")
    if dialect.is_verbatim and header is None:
        header = HeaderLines(1, 1)
    layout = find_layout(path, blocks_of(path, dialect, SAMPLE_ROWS), header)._replace(is_verbatim=dialect.is_verbatim)

    def read_blocks() -> Iterator[Block]:
        return note_joined_lines(blocks_of(path, dialect), dialect.separator, layout.width, partial(_note, notes))

    # Tabs in UTF-16 are Excel's "Unicode text", whose numbers follow its user's locale.
    has_points = dialect.separator == "," or (dialect.separator == "\t" and not encoding.startswith("utf-16"))
    return _text_source(path, read_blocks, layout, notes, has_points=has_points)


def _starts_as_parquet(path: str) -> bool:
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return is_parquet(file.read(PARQUET_HEAD_BYTES))


def _text_source(
    path: str, blocks: Callable[[], Iterator[Block]], layout: Layout, notes: list[str], *, has_points: bool
) -> TableSource:
    notes += layout.notes
    return TableSource(
        path, True, has_points, partial(split_chunks, path, blocks, layout, partial(_note, notes)), notes
    )


# --- typed formats --------------------------------------------------------------------------------------------------
def _typed_source(path: str, batches: Callable[[], Iterator[pa.RecordBatch]], notes: list[str]) -> TableSource:
    """Return a source of record batches. Its line numbers are 1-based row numbers."""

    def read() -> Iterator[TableChunk]:
        first_line = 1
        for batch in batches():
            yield normalize_batch(batch, first_line, partial(_note, notes))
            first_line += batch.num_rows

    return TableSource(path, False, True, read, notes)


def _objects(path: str, are_lines: bool, encoding: str, sheet: str, notes: list[str]) -> Iterator[pa.RecordBatch]:
    data = _contents(path, encoding)
    is_list = bytes(data[:_HEAD_BYTES]).lstrip().startswith(b"[")
    try:
        is_sequence = (are_lines or bool(sheet)) and not is_list
        found = json_objects_of(data, are_lines=is_sequence, decode=partial(_object, notes))
        first, second = next(found, []), next(found, None)
        if len(first) == 1 and second is None and not are_lines and not is_list:
            first = rows_of_document(path, first[0], sheet, partial(_note, notes))
        elif sheet:
            raise UnreadableError(Note(f"{path} is no object with named lists: leave out ", Option("sheet")))
        for rows in chain([first, second or []], found):
            for start in range(0, len(rows), _BATCH_ROWS):
                yield batch_of(rows[start : start + _BATCH_ROWS])
    except WrittenValueError as error:
        raise UnreadableError(f"{path}: {error.message} (the first row is 0)") from None


def _contents(path: str, encoding: str) -> memoryview:
    """Return the file's content in UTF-8. A plain UTF-8 file is memory-mapped, so it may exceed memory."""
    with open_bytes(path) as file:
        if encoding == "utf-8" and not isinstance(file, gzip.GzipFile) and os.path.getsize(path):
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        data = file.read()
    return memoryview(data if encoding == "utf-8" else data.decode(encoding).encode())


def _object(notes: list[str], text: memoryview) -> dict[str, Any]:
    """Decode one object, accepting Python's NaN (as null) and JavaScript's halves of surrogate pairs (as U+FFFD)."""
    try:
        return _OBJECT.decode(text)
    except msgspec.DecodeError:
        found = json.loads(bytes(text), parse_constant=lambda name: _note(notes, f"{name} is read as null"))
        if not isinstance(found, dict):
            raise
    repaired, count = _SURROGATE.subn("\ufffd", json.dumps(found, ensure_ascii=False))
    if not count:
        return found
    _note(notes, "a string has half of a surrogate pair, such as a cut emoji, which is read as U+FFFD")
    return dict(json.loads(repaired))


def _note(notes: list[str], text: str) -> None:
    if text not in notes:
        notes.append(text)
