"""Base classes that make the clients context managers, and give type checkers the types of their everyday methods.

pymilvus ships no type information, and accepts any keyword. The methods under `TYPE_CHECKING` do not exist at run time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self, TypedDict, Unpack

type Row = dict[str, Any]
type Keys = list[Any] | str | int


if TYPE_CHECKING:

    class SearchResult(list[Any]):
        """A list of hits for each query. Its further attributes depend on the version of pymilvus."""

        def __getattr__(self, name: str) -> Any: ...


class CallOptions(TypedDict, total=False):
    """The further keywords of every read and write."""

    rls_principal: str
    skip_rls: bool
    namespace: str | None
    client_request_id: str
    retry_times: int
    retry_on_rate_limit: bool


class FilterOptions(CallOptions, total=False):
    """Those of calls with a filter."""

    filter_params: dict[str, Any]
    consistency_level: str | int


class UpsertOptions(FilterOptions, total=False):
    """Those of `upsert`."""

    partial_update: bool
    field_ops: Any
    write_condition: Any


class ReadOptions(FilterOptions, total=False):
    """Those of searches and queries."""

    offset: int
    guarantee_timestamp: int
    ignore_growing: bool
    timezone: str
    time_fields: str
    order_by_fields: Any
    group_by_fields: list[str]


class QueryOptions(ReadOptions, total=False):
    """Those of `query` and `get`."""

    limit: int
    order_by: Any


class SearchOptions(ReadOptions, total=False):
    """Those of `search` and `hybrid_search`."""

    ids: Keys | None
    round_decimal: int
    group_by_field: str
    group_size: int
    strict_group_size: bool
    rank_group_scorer: str
    json_path: str
    json_type: Any
    strict_cast: bool
    page_retain_order: bool
    is_embedding_list: bool
    highlighter: Any
    function_chains: Any
    search_aggregation: Any


class TypedCalls:
    """Precedes `MilvusClient` among a client's bases."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    if TYPE_CHECKING:
        # From pymilvus's source, type checkers infer that these may return coroutines.
        list_users: Callable[..., list[str]]
        list_resource_groups: Callable[..., list[str]]
        create_user: Callable[..., Any]
        drop_user: Callable[..., Any]
        create_resource_group: Callable[..., Any]
        describe_resource_group: Callable[..., Any]
        update_resource_groups: Callable[..., Any]
        drop_resource_group: Callable[..., Any]
        transfer_replica: Callable[..., Any]
        add_file_resource: Callable[..., Any]
        list_file_resources: Callable[..., Any]
        remove_file_resource: Callable[..., Any]
        run_analyzer: Callable[..., Any]
        # pymilvus's annotation of `actions` rejects a list of strings.
        create_row_policy: Callable[..., Any]
        update_row_policy: Callable[..., Any]

        def close(self) -> None:
            """Close the client's connections."""

        def search(
            self,
            collection_name: str,
            data: Any = None,
            filter: str = "",
            limit: int = 10,
            output_fields: list[str] | None = None,
            search_params: dict[str, Any] | None = None,
            timeout: float | None = None,
            partition_names: list[str] | None = None,
            anns_field: str | None = None,
            ranker: Any = None,
            **kwargs: Unpack[SearchOptions],
        ) -> SearchResult:
            """Return the best hits for each vector or text in `data`."""
            ...

        def hybrid_search(
            self,
            collection_name: str,
            reqs: list[Any],
            ranker: Any = None,
            limit: int = 10,
            output_fields: list[str] | None = None,
            timeout: float | None = None,
            partition_names: list[str] | None = None,
            **kwargs: Unpack[SearchOptions],
        ) -> SearchResult:
            """Run several searches, and combine their hits with `ranker`."""
            ...

        def query(
            self,
            collection_name: str,
            filter: str = "",
            output_fields: list[str] | None = None,
            timeout: float | None = None,
            ids: Keys | None = None,
            partition_names: list[str] | None = None,
            **kwargs: Unpack[QueryOptions],
        ) -> list[Row]:
            """Return the rows that match the filter."""
            ...

        def get(
            self,
            collection_name: str,
            ids: Keys,
            output_fields: list[str] | None = None,
            timeout: float | None = None,
            partition_names: list[str] | None = None,
            **kwargs: Unpack[QueryOptions],
        ) -> list[Row]:
            """Return the rows with these primary keys."""
            ...

        def insert(
            self,
            collection_name: str,
            data: Row | list[Row],
            timeout: float | None = None,
            partition_name: str | None = "",
            **kwargs: Unpack[CallOptions],
        ) -> dict[str, Any]:
            """Add rows."""
            ...

        def upsert(
            self,
            collection_name: str,
            data: Row | list[Row],
            timeout: float | None = None,
            partition_name: str | None = "",
            **kwargs: Unpack[UpsertOptions],
        ) -> dict[str, Any]:
            """Add rows, or replace those with the same primary keys."""
            ...

        def delete(
            self,
            collection_name: str,
            ids: Keys | None = None,
            timeout: float | None = None,
            filter: str | None = None,
            partition_name: str | None = None,
            **kwargs: Unpack[FilterOptions],
        ) -> dict[str, int]:
            """Delete rows by their primary keys or by a filter."""
            ...

        def list_collections(self, **kwargs: Any) -> list[str]:
            """Return the names of the database's collections."""
            ...

        def has_collection(self, collection_name: str, timeout: float | None = None, **kwargs: Any) -> bool:
            """Return whether the collection exists."""
            ...

        def describe_collection(
            self, collection_name: str, timeout: float | None = None, **kwargs: Any
        ) -> dict[str, Any]:
            """Return the collection's schema and properties."""
            ...


class AsyncTypedCalls:
    """Precedes `AsyncMilvusClient` among a client's bases."""

    async def __aenter__(self) -> Self:
        await self.connect()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    if TYPE_CHECKING:

        async def connect(self) -> None:
            """Connect now, and not with the first call."""

        async def close(self) -> None:
            """Close the client's connections."""

        async def search(
            self,
            collection_name: str,
            data: Any = None,
            filter: str = "",
            limit: int = 10,
            output_fields: list[str] | None = None,
            search_params: dict[str, Any] | None = None,
            timeout: float | None = None,
            partition_names: list[str] | None = None,
            anns_field: str | None = None,
            ranker: Any = None,
            **kwargs: Unpack[SearchOptions],
        ) -> SearchResult:
            """Return the best hits for each vector or text in `data`."""
            ...

        async def hybrid_search(
            self,
            collection_name: str,
            reqs: list[Any],
            ranker: Any = None,
            limit: int = 10,
            output_fields: list[str] | None = None,
            timeout: float | None = None,
            partition_names: list[str] | None = None,
            **kwargs: Unpack[SearchOptions],
        ) -> SearchResult:
            """Run several searches, and combine their hits with `ranker`."""
            ...

        async def query(
            self,
            collection_name: str,
            filter: str = "",
            output_fields: list[str] | None = None,
            timeout: float | None = None,
            ids: Keys | None = None,
            partition_names: list[str] | None = None,
            **kwargs: Unpack[QueryOptions],
        ) -> list[Row]:
            """Return the rows that match the filter."""
            ...

        async def get(
            self,
            collection_name: str,
            ids: Keys,
            output_fields: list[str] | None = None,
            timeout: float | None = None,
            partition_names: list[str] | None = None,
            **kwargs: Unpack[QueryOptions],
        ) -> list[Row]:
            """Return the rows with these primary keys."""
            ...

        async def insert(
            self,
            collection_name: str,
            data: Row | list[Row],
            timeout: float | None = None,
            partition_name: str | None = "",
            **kwargs: Unpack[CallOptions],
        ) -> dict[str, Any]:
            """Add rows."""
            ...

        async def upsert(
            self,
            collection_name: str,
            data: Row | list[Row],
            timeout: float | None = None,
            partition_name: str | None = "",
            **kwargs: Unpack[UpsertOptions],
        ) -> dict[str, Any]:
            """Add rows, or replace those with the same primary keys."""
            ...

        async def delete(
            self,
            collection_name: str,
            ids: Keys | None = None,
            timeout: float | None = None,
            filter: str | None = None,
            partition_name: str | None = None,
            **kwargs: Unpack[FilterOptions],
        ) -> dict[str, int]:
            """Delete rows by their primary keys or by a filter."""
            ...

        async def list_collections(self, **kwargs: Any) -> list[str]:
            """Return the names of the database's collections."""
            ...

        async def has_collection(self, collection_name: str, timeout: float | None = None, **kwargs: Any) -> bool:
            """Return whether the collection exists."""
            ...

        async def describe_collection(
            self, collection_name: str, timeout: float | None = None, **kwargs: Any
        ) -> dict[str, Any]:
            """Return the collection's schema and properties."""
            ...
