"""The keys of a table's rows, which an import holds in memory."""

from __future__ import annotations

from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.counts import count_of
from elanus.exchange.notes import Advice, Note, Option
from elanus.exchange.schema.proposal import Proposal


class TableKeys:
    """Collects the keys of the batches of a proposal. `name` is "" if the table has none."""

    def __init__(self, proposal: Proposal) -> None:
        self.name = proposal.key_name
        is_string = bool(self.name) and proposal.fields[self.name].data_type.is_string
        self._type = pa.large_string() if is_string else pa.int64()
        self._arrays: list[pa.Array] = []

    def add(self, batch: pa.RecordBatch) -> None:
        """Add a batch's keys. That must end before `distinct` is used."""
        if self.name:
            self._arrays.append(batch[self.name].cast(self._type))

    @property
    def values(self) -> pa.ChunkedArray:
        """The key of each row."""
        return pa.chunked_array(self._arrays, self._type)

    @cached_property
    def distinct(self) -> pa.Array:
        return pc.unique(self.values)

    @property
    def repeated_count(self) -> int:
        """The number of rows whose key an earlier row has."""
        return len(self.values) - len(self.distinct)

    def describe_repeats(self) -> Note:
        """Return their number with an example, which must exist, and the remedy."""
        keys, counts = pc.value_counts(self.values).flatten()
        example = keys.filter(pc.greater(counts, 1))[0].as_py()
        verb = "repeats" if self.repeated_count == 1 else "repeat"
        problem = f"{count_of(self.repeated_count, 'row')} {verb} the key {self.name} of another, such as {example!r}"
        advice = Advice(", or fill a new collection with another ", Option("key"))
        return Note(f"{problem}. Nothing was written. Keep one row of each key", advice)

    def find_first_repeat(self) -> int:
        """Return the position of the first row whose key an earlier row has."""
        numbers = pc.index_in(self.values, self.distinct).to_numpy()  # They count up until the first repeat.
        return int(np.argmax(numbers != np.arange(len(numbers))))
