"""The bodies and replies of the console's routes, and the messages between a route and its worker process."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from elanus.wire.rest import bodies as b

MAP_POINTS_MAX: Final = 50_000
type ExportFormat = Literal["parquet", "jsonl", "csv"]


# --- bodies ---------------------------------------------------------------------------------------------------------
class FileBody(b.RowsBody, frozen=True, kw_only=True):
    """A file to import, in any format of `elanus import`. The extension of `fileName` names the format.

    With `collectionName`, the rows go into that existing collection, and replace rows with the same keys. Otherwise a
    collection is created from `proposal`, which has the members of `elanus import --schema` and is inferred by default.
    `key`, `encoding`, `sheet`, `header`, `separator`, `decimal` and `dates` are that command's options. `skipBad`
    leaves out invalid rows; without it, one invalid row fails the import before anything is written.
    """

    file_name: Annotated[str, Meta(min_length=1, max_length=255)]
    content: bytes
    collection_name: str = ""
    proposal: dict[str, Any] | None = None
    key: str = ""
    encoding: str = ""
    sheet: str | int = ""
    header: str | int = ""
    separator: str = ""
    decimal: Literal["", ".", ","] = ""
    dates: Literal["", "day-first", "month-first"] = ""
    skip_bad: bool = False


class FileExportBody(b.RowsBody, frozen=True, kw_only=True):
    """The rows to export. `outputFields` defaults to all readable fields."""

    format: ExportFormat = "parquet"
    filter: str = ""
    output_fields: list[str] = []


class MapBody(b.RowsBody, frozen=True, kw_only=True):
    """A random sample of at most `limit` rows that match the filter, to be placed by their vectors in `field`."""

    field: b.Text
    filter: str = ""
    limit: Annotated[int, Meta(ge=1, le=MAP_POINTS_MAX)] = 10_000


class DemoEmbedBody(b.CollectionBody, frozen=True, kw_only=True):
    """A query for the demo's collection, which the caller must be allowed to search."""

    text: Annotated[str, Meta(max_length=4096)]


# --- replies --------------------------------------------------------------------------------------------------------
class FileReview(b.Members, frozen=True, kw_only=True):
    """How a file would be imported. `rowCount` counts the valid rows, and `faults` describes the first invalid ones.

    `analyzers` lists the choices for the proposal's `analyzer`, and `suggestedAnalyzers` has one for each text field.
    `guessedEncoding` is set if the review rests on that guess, which an import must confirm as its `encoding`.
    `replacedCount` of the valid rows would replace stored ones. It is null if the caller cannot read all of those.
    """

    proposal: dict[str, Any]
    examples: dict[str, list[str]]
    notes: list[str]
    row_count: int
    fault_count: int
    faults: list[str]
    analyzers: list[str] = []
    suggested_analyzers: dict[str, str] = {}
    guessed_encoding: str = ""
    replaced_count: int | None = 0


class ImportSummary(b.Members, frozen=True, kw_only=True):
    """The numbers of rows that an import has written and left out.

    Of those written, `addedCount` had a new key and `replacedCount` a stored one, just before the first write. Both
    are null if the caller cannot read all stored rows.
    """

    collection_name: str
    row_count: int
    added_count: int | None
    replaced_count: int | None
    skipped_count: int = 0


class VectorMap(b.Members, frozen=True, kw_only=True):
    """The primary keys of the sampled rows, and their coordinates in [0, 1]. `rowCount` rows matched the filter."""

    ids: list[int | str]
    x: list[float]
    y: list[float]
    row_count: int


class DemoQuery(b.Members, frozen=True, kw_only=True):
    """A question about the demo data, with its embedding. That is empty if the server does not have the model."""

    text: str
    vector: list[float]


# --- to and from a worker -------------------------------------------------------------------------------------------
# A message is a method's name and its arguments. Schemas and query replies are encoded by `nodes.protocols.codec`.
class ImportPlan(msgspec.Struct, frozen=True):
    """The result of reading a file: its review, and the collection to create unless the rows go to an existing one."""

    review: FileReview
    collection: b.CreateCollectionBody | None
    has_keys: bool
    dropped_properties: list[str] = []
    """What the existing collection no longer has to remember."""


class WorkerRequest(msgspec.Struct, frozen=True):
    """A call of the job's method with this name."""

    method: str
    arguments: list[Any]


class WorkerReply(msgspec.Struct, frozen=True):
    """A method's result, or the message of an error in the user's input."""

    result: Any = None
    refusal: str = ""
