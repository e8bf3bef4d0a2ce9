"""Calls of clients that change the schema of a collection with rows; a part of `contracts`."""

from __future__ import annotations

from typing import Protocol

from elanus.model.requests import AddFieldRequest, ChangeFunctionRequest
from elanus.model.schema_changes import ChangeSchemaRequest


class SchemaChanges(Protocol):
    """Each is done whole or not at all, for every shard and every proxy, before it is answered."""

    async def add_field(self, request: AddFieldRequest) -> None: ...

    async def change_function(self, request: ChangeFunctionRequest) -> None:
        """A function comes to fields that are there, or leaves them."""
        ...

    async def change_schema(self, request: ChangeSchemaRequest) -> None: ...
