"""What a function of a schema has to offer: it computes fields of each row from other fields of the same row.

Everything is computed before anything is written. A function that waits for another server raises
`FunctionUnavailableError` where that may answer later: the write is refused whole, and may be sent again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.functions.providers.models import Models
from elanus.model.columns import Column
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema


class Services:
    """What functions reach the world by; made once for each process."""

    def __init__(self, runtime: Runtime, models: Models | None = None) -> None:
        self.runtime = runtime
        self.models = models or Models(runtime)


class FieldFunction(Protocol):
    """One function of one version of a schema."""

    @property
    def input_ids(self) -> tuple[int, ...]:
        """The fields whose columns it reads."""
        ...

    @property
    def output_ids(self) -> tuple[int, ...]:
        """The fields that it fills."""
        ...

    async def try_out(self) -> None:
        """Called before a collection gets this function: finds what only a trial shows."""
        ...

    async def outputs(self, inputs: Mapping[int, Column]) -> Mapping[int, Column]:
        """The output columns of some rows, as their fields store them, by field id. `inputs` holds at least the columns
        that it reads, checked and whole."""
        ...

    async def queries(self, texts: Sequence[str], params: Mapping[str, str]) -> np.ndarray:
        """Texts that are searched for as queries of the output field, in the form that crosses to the shards. `params`
        are the search's own."""
        ...


class FunctionKind(Protocol):
    """A type of function, without state."""

    def check(self, function: FunctionSchema, inputs: Sequence[FieldSchema], outputs: Sequence[FieldSchema]) -> None:
        """Refuse, in Milvus's words, what no function of this type can be. What holds of all was checked before."""
        ...

    def make(self, function: FunctionSchema, schema: CollectionSchema, services: Services) -> FieldFunction:
        """The function, ready to be asked. `schema` has been checked and numbered."""
        ...
