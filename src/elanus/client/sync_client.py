"""`ElanusClient`, the subclass of `pymilvus.MilvusClient` that `elanus.connect` returns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from pymilvus import MilvusClient, MilvusException

from elanus.base.errors import ElanusError
from elanus.client import rest
from elanus.client.endpoint import EmbeddedServer, Endpoint
from elanus.client.explain import ExplainCalls
from elanus.client.internals import endpoint_of


class ElanusClient(ExplainCalls, MilvusClient):
    """A `MilvusClient` for any Milvus server, with additions for Elanus."""

    def __init__(self, *arguments: Any, embedded: EmbeddedServer | None = None, **options: Any) -> None:
        """Connect as `MilvusClient` does. `embedded` is the server process, if the client has to keep it running."""
        self._embedded = embedded
        super().__init__(*arguments, **options)

    def _endpoint(self) -> Endpoint:
        """Return the server's endpoint, after restarting an embedded server that has gone."""
        if self._embedded is None:
            return endpoint_of(self)
        try:
            self._embedded.ensure()
        except ElanusError as error:
            raise MilvusException(error.code, error.message) from error
        return replace(endpoint_of(self), address=self._embedded.target, uses_proxy=False)

    def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        """Call a REST route with this client's credentials and database, and return the response's `data`.

        Raises MilvusException with the server's code on failure.
        """
        return rest.post(self._endpoint(), path, body, timeout)
