"""Writes the rows of a table whose texts the server embeds.

The model takes most of the time, so requests are small and serial: progress shows, and a failed one is cheap to repeat.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.array_types import Ints64
from elanus.base.errors import ElanusError
from elanus.exchange.batches import split_chunks
from elanus.exchange.client import MilvusServer, call_errors, describe_error, refuse
from elanus.exchange.notes import warning
from elanus.exchange.reporter import Reporter
from elanus.exchange.stored_state import embedding_functions
from elanus.exchange.tables.coercion import join_inputs
from elanus.exchange.tables.row_checks import BadRowsError, FittedRows, OnFaults
from elanus.exchange.tables.stored_rows import StoredRows
from elanus.exchange.writing import REQUEST_BYTES, Written, write_batch
from elanus.model.errors import REFUSED_ROW_TEXT
from elanus.model.schema import CollectionSchema

REQUEST_ROWS_MAX: Final = 1024
FIRST_REFUSALS_MAX: Final = 1000
"""A model that refuses so many rows before it accepts one is taken to refuse all."""
_REFUSED_ROW: Final = re.compile(re.escape(REFUSED_ROW_TEXT).replace(re.escape("{}"), r"(\d+)"))
_SPAN: Final = re.compile(r"^rows \d+ to \d+: ")
"""`write` begins an error with this."""


def send_accepted(positions: Ints64, send: Callable[[Ints64], None]) -> Iterator[tuple[int, str]]:
    """Send these rows, in parts if needed, and yield the position of each that the model refuses, with the reason.

    Raises any other error, also if the model refuses the server's probe text too. The server may name another row of an
    upsert, so one counts as refused only alone.
    """
    pending = [positions]
    while pending:
        part = pending.pop()
        try:
            if len(part):
                send(part)
        except call_errors() as error:
            match = _REFUSED_ROW.search(describe_error(error))
            if match is None:
                raise
            if len(part) == 1:
                yield int(part[0]), _SPAN.sub("", describe_error(error)[: match.start()])
            else:
                row = min(int(match[1]), len(part) - 1)
                pending += reversed(np.split(part, [row, row + 1, (row + len(part) + 1) // 2]))


class StoredVectors:
    """Finds the embeddings of the stored rows whose texts a table leaves unchanged.

    `options` are those with which the server takes them back.
    """

    def __init__(
        self, stored: StoredRows, schema: CollectionSchema, options: Sequence[str], reporter: Reporter
    ) -> None:
        self.options = options
        self._stored, self._key, self._reporter = stored, schema.primary.name, reporter
        types = {field.name: field.data_type for field in schema.fields}
        functions = embedding_functions(schema).items()
        self._inputs = {vector: {name: types[name] for name in one.source_names} for vector, one in functions}
        self._defaults = {field.name for field in schema.fields if field.default is not None}
        self._has_failed = False
        self.kept_count = 0

    def find(self, rows: pa.RecordBatch) -> tuple[Ints64, pa.RecordBatch]:
        """Return the positions of the rows that keep their embeddings, and those rows with them."""
        stored = self._fetch(rows[self._key])
        if stored is None:
            return np.zeros(0, np.int64), rows.slice(0, 0)
        stored = stored.take(pc.index_in(rows[self._key].cast(stored[self._key].type), stored[self._key]))
        is_kept = np.ones(rows.num_rows, np.bool_)
        for vector, types in self._inputs.items():
            is_kept &= np.asarray(stored[vector].is_valid())
            is_kept &= np.asarray(pc.equal(join_inputs(rows, types), join_inputs(stored, types)))
            for name in self._defaults & types.keys():  # The server replaces a null by a text that is not compared.
                is_kept &= np.asarray(rows[name].is_valid()) if name in rows.schema.names else False
        for vector in self._inputs:
            rows = rows.append_column(vector, stored[vector])
        self.kept_count += int(is_kept.sum())
        return np.flatnonzero(is_kept), rows.filter(pa.array(is_kept))

    def _fetch(self, keys: pa.Array) -> pa.RecordBatch | None:
        names = {self._key, *self._inputs}.union(*self._inputs.values())
        try:
            batches = [] if self._has_failed else list(self._stored.fetch(keys, sorted(names)))
        except call_errors() as error:
            self._has_failed = True
            self._reporter.note(
                warning(f"The stored vectors cannot be read, so all texts are embedded: {describe_error(error)}")
            )
            return None
        return pa.concat_batches(batches) if batches else None


class EmbeddingWriter:
    """Writes one table. `fields` are those of each request's message.

    With `on_refused`, a row whose text alone the model refuses goes there. With `vectors`, rows keep their embeddings.
    """

    def __init__(
        self,
        server: MilvusServer,
        schema: CollectionSchema,
        fields: Mapping[str, Any],
        *,
        upsert: bool,
        options: Sequence[str],
        vectors: StoredVectors | None,
        on_refused: OnFaults | None,
    ) -> None:
        self._server, self._schema, self._fields = server, schema, fields
        self._upsert, self._options = upsert, options
        self._vectors, self._on_refused = vectors, on_refused
        self._key = schema.primary.name
        self._automatic_keys: list[pa.Array] = []
        self._row_count = self._accepted_count = 0
        self._last_refusal = ""
        self.refused_count = 0
        self.written_keys: list[pa.Array] = []
        """The keys that the table has brought, and that are written."""

    def write(self, fitted: FittedRows) -> Iterator[int]:
        """Write a chunk, and yield the number of rows that are done after each request. Raises MilvusException."""
        start = 0
        for rows in split_chunks([fitted.batch], needed_bytes=REQUEST_BYTES, rows_max=REQUEST_ROWS_MAX):
            positions = np.arange(rows.num_rows)
            try:
                if self._vectors is not None:
                    kept, with_vectors = self._vectors.find(rows)
                    for part in split_chunks([with_vectors], needed_bytes=REQUEST_BYTES, rows_max=REQUEST_ROWS_MAX):
                        self._send(part, self._vectors.options)
                    positions = np.delete(positions, kept)
                self._embed(fitted, start + positions)
            except BadRowsError:
                raise
            except call_errors() as error:
                span = f"rows {self._row_count} to {self._row_count + rows.num_rows - 1}"
                written = f"{self._accepted_count} rows are written"
                refuse(getattr(error, "code", ElanusError.code), f"{span}: {describe_error(error)} ({written})")
            start += rows.num_rows
            self._row_count += rows.num_rows
            yield self._row_count

    def finish(self) -> Written:
        """Return what was written. Raises BadRowsError if the model has refused every row."""
        self._require_accepted_row(1)
        keys = pa.concat_arrays(self._automatic_keys) if self._automatic_keys else None
        return Written(self._row_count - self.refused_count, keys)

    def _embed(self, fitted: FittedRows, positions: Ints64) -> None:
        """Write these rows of the batch."""

        def send(part: Ints64) -> None:
            self._send(fitted.batch.take(part), self._options)

        if self._on_refused is None:
            if len(positions):
                send(positions)
            return
        for position, reason in send_accepted(positions, send):
            self._last_refusal = reason
            self._on_refused([fitted.describe_row(position, "", f"the model refuses its text: {reason}")])
            self.refused_count += 1
            self._require_accepted_row(FIRST_REFUSALS_MAX)

    def _require_accepted_row(self, refusals_min: int) -> None:
        if not self._accepted_count and self.refused_count >= refusals_min:
            raise BadRowsError(f"the model has refused every row, so nothing was written: {self._last_refusal}")

    def _send(self, rows: pa.RecordBatch, options: Sequence[str]) -> None:
        written = write_batch(self._server, self._schema, rows, self._fields, upsert=self._upsert, options=options)
        self._accepted_count += rows.num_rows
        if written.keys is not None:
            self._automatic_keys.append(written.keys)
        if self._on_refused is not None and self._key in rows.schema.names:
            self.written_keys.append(rows[self._key])
