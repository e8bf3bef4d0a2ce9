"""The interface of schema functions, which compute fields of each row from other fields of the same row.

All outputs are computed before anything is written. A function that calls a remote service raises
`FunctionUnavailableError` on a transient failure: the whole write is rejected and can be retried.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET, Events
from elanus.functions.providers.models import Models
from elanus.model.columns import Column
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.schema_limits import DEFAULT_LIMITS, SchemaLimits


class Services:
    """The runtime, models, log and limits with which rows are checked and completed. Each process has one."""

    def __init__(
        self,
        runtime: Runtime,
        models: Models | None = None,
        events: Events = QUIET,
        limits: SchemaLimits = DEFAULT_LIMITS,
    ) -> None:
        self.limits = limits
        self.events = events
        self.runtime = runtime
        self.models = models or Models(runtime)


class FieldFunction(Protocol):
    """A function bound to one version of a schema."""

    @property
    def input_ids(self) -> tuple[int, ...]:
        """Ids of the fields that it reads."""
        ...

    @property
    def output_ids(self) -> tuple[int, ...]:
        """Ids of the fields that it fills."""
        ...

    async def try_out(self) -> None:
        """Run the function once before it is added to a collection, to catch errors that validation cannot."""
        ...

    async def outputs(self, inputs: Mapping[int, Column]) -> Mapping[int, Column]:
        """Return the output columns by field id, in their storage types.

        `inputs` has at least the function's input columns, validated and at full length.
        """
        ...

    async def queries(self, texts: Sequence[str], params: Mapping[str, str]) -> np.ndarray:
        """Convert query texts to query vectors of the output field, in the form that is sent to the shards.

        `params` are the search's parameters.
        """
        ...


class FunctionKind(Protocol):
    """A stateless function type."""

    def check(self, function: FunctionSchema, inputs: Sequence[FieldSchema], outputs: Sequence[FieldSchema]) -> None:
        """Validate a function of this type, with Milvus's error messages. The generic checks have already run."""
        ...

    def make(self, function: FunctionSchema, schema: CollectionSchema, services: Services) -> FieldFunction:
        """Create the function. `schema` is validated and has its field ids."""
        ...
