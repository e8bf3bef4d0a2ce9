"""The RPCs that change the schema of an existing collection, mixed into the protocols in `contracts`."""

from __future__ import annotations

from typing import Protocol

from elanus.model.requests import AddFieldRequest, ChangeFunctionRequest
from elanus.model.schema_changes import ChangeSchemaRequest


class SchemaChanges(Protocol):
    """Schema changes. Each is atomic, and has reached every shard and proxy when it returns."""

    async def add_field(self, request: AddFieldRequest) -> None: ...

    async def change_function(self, request: ChangeFunctionRequest) -> None:
        """Add a function to existing fields, or remove it."""
        ...

    async def change_schema(self, request: ChangeSchemaRequest) -> None: ...
