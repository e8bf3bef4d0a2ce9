"""The collection that an import writes to."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from elanus.exchange.client import MilvusServer
from elanus.exchange.schema.column_matching import record_chosen_key
from elanus.model.schema import CollectionSchema


class TargetFacts(NamedTuple):
    """What a plan depends on. `schema` is None for a new collection."""

    schema: CollectionSchema | None
    accepts_extra_inputs: bool = True
    is_elanus: bool = True
    has_functions: bool = True


class ImportTarget:
    """A collection, which may not exist yet, and the client for it.

    `local_store` is the data directory, if the server is embedded. Connecting creates it, so `connect` is called only
    when there is something to read or write. `row_security` has those arguments of `write`.
    """

    def __init__(
        self, connect: Callable[[], Any], collection: str, row_security: Mapping[str, Any], local_store: Path | None
    ) -> None:
        self._connect = connect
        self.collection = collection
        self.row_security = row_security
        self.local_store = local_store
        self._is_new_store = local_store is not None and not local_store.exists()

    @cached_property
    def client(self) -> Any:
        return self._connect()

    @cached_property
    def server(self) -> MilvusServer:
        return MilvusServer(self.client)

    @cached_property
    def schema(self) -> CollectionSchema | None:
        """The collection's schema before the import, or None if it is new."""
        if self._is_new_store or not self.client.has_collection(self.collection):
            return None
        return self.server.describe(self.collection)[0]

    @cached_property
    def properties(self) -> Mapping[str, str]:
        """Those of the existing collection, before the import."""
        return dict(self.client.describe_collection(self.collection).get("properties", {}))

    def confirm_key(self, columns: Sequence[str], choice: str) -> None:
        """Let the column that the user has chosen as the key fill the key, although its name is ambiguous."""
        if self.schema is not None:
            self.schema = record_chosen_key(self.schema, columns, choice)

    def read_facts(self) -> TargetFacts:
        """Ask the server, unless it does not exist yet."""
        if self._is_new_store or self.schema is not None:  # An existing collection keeps its functions.
            return TargetFacts(self.schema)
        server, is_elanus = self.server, self.server.is_elanus()
        return TargetFacts(None, server.accepts_extra_inputs(), is_elanus, is_elanus or server.has_functions())
