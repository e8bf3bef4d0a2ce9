"""Bodies of REST requests. Names are Milvus's, in camel case on the wire; the OpenAPI document is made from these."""

from __future__ import annotations

from typing import Annotated, Any, TypeAlias

import msgspec

Text: TypeAlias = Annotated[str, msgspec.Meta(min_length=1)]
"""Must be given, and not be empty."""
Scalar: TypeAlias = str | int | float | bool
Params: TypeAlias = dict[str, Any]


class Members(msgspec.Struct, frozen=True, kw_only=True, rename="camel", forbid_unknown_fields=True):
    """An object of a body. `reading` puts other names right, or passes over them."""


class Body(Members, frozen=True, kw_only=True):
    """`dbName`: the database; that of the header `DB-Name` where it is left out."""

    db_name: str = ""


class CollectionBody(Body, frozen=True, kw_only=True):
    """About one collection, by name or alias."""

    collection_name: Text


class PartitionBody(CollectionBody, frozen=True, kw_only=True):
    """About one partition."""

    partition_name: Text


class PartitionsBody(CollectionBody, frozen=True, kw_only=True):
    """About some partitions."""

    partition_names: list[str]


class SomePartitionsBody(CollectionBody, frozen=True, kw_only=True):
    """About a collection, or some of its partitions."""

    partition_names: list[str] = []


class RenameBody(CollectionBody, frozen=True, kw_only=True):
    """`newDbName`: to move it to another database."""

    new_collection_name: Text
    new_db_name: str = ""


class PropertiesBody(CollectionBody, frozen=True, kw_only=True):
    """Properties to be set."""

    properties: dict[str, Scalar]


class PropertyKeysBody(CollectionBody, frozen=True, kw_only=True):
    """Properties to be removed."""

    property_keys: list[str]


class CompactBody(CollectionBody, frozen=True, kw_only=True):
    """`isClustering`: deal out all rows by the clustering key."""

    is_clustering: bool = False


class JobBody(Body, frozen=True, kw_only=True):
    """A compaction. Its id is `jobID`, or `compactionID`, the name under which `compact` returns it."""

    job_id: int | str = msgspec.field(default=0, name="jobID")
    compaction_id: int | str = msgspec.field(default=0, name="compactionID")


# --- schemas --------------------------------------------------------------------------------------------------------
class FunctionBody(Members, frozen=True, kw_only=True):
    """A function of a schema, or one that ranks hits."""

    name: str = ""
    description: str = ""
    type: str = ""
    input_field_names: list[str] = []
    output_field_names: list[str] = []
    params: Params = {}


class FieldBody(Members, frozen=True, kw_only=True):
    """`dataType`: as Milvus spells it: `Int64`, `VarChar`, `FloatVector`."""

    field_name: Text
    data_type: Text
    element_data_type: str = ""
    is_primary: bool = False
    is_partition_key: bool = False
    is_clustering_key: bool = False
    element_type_params: dict[str, Any] = {}
    nullable: bool = False
    element_nullable: bool = False
    default_value: Any = None
    description: str = ""
    auto_id: bool = msgspec.field(default=False, name="autoID")


class StructBody(Members, frozen=True, kw_only=True):
    """An array of structs. Its `fields` are written as arrays, of what each struct has."""

    field_name: Text
    data_type: str = "Array"
    element_data_type: str = "Struct"
    type_params: dict[str, Any] = {}
    nullable: bool = False
    description: str = ""
    fields: list[FieldBody]


class SchemaBody(Members, frozen=True, kw_only=True):
    """Fields, arrays of structs and functions of a collection."""

    fields: list[FieldBody]
    struct_fields: list[StructBody] = []
    auto_id: bool | str = msgspec.field(default=False, name="autoID")
    enable_dynamic_field: bool = False
    description: str = ""
    functions: list[FunctionBody] = []


class IndexBody(Members, frozen=True, kw_only=True):
    """An index to be made. `indexType` may also stand in `params`, as `index_type`."""

    field_name: Text
    index_name: str = ""
    metric_type: str = ""
    index_type: str = ""
    params: Params = {}


class CreateCollectionBody(CollectionBody, frozen=True, kw_only=True):
    """With `dimension`: a key and a vector, indexed and loaded. With `schema`: all fields; with `indexParams`, too, it
    is indexed and loaded. `vectorFieldType`: `FloatVector`; a `SparseFloatVector` has no dimension."""

    dimension: int = 0
    vector_field_type: str = ""
    metric_type: str = ""
    id_type: str = ""
    auto_id: bool = msgspec.field(default=False, name="autoID")
    primary_field_name: str = ""
    vector_field_name: str = ""
    schema: SchemaBody | None = None
    index_params: list[IndexBody] = []
    params: Params = {}
    properties: dict[str, Scalar] = {}
    consistency_level: str = ""
    description: str = ""


class AddFieldBody(CollectionBody, frozen=True, kw_only=True):
    """A further field."""

    schema: FieldBody


class FieldParamsBody(CollectionBody, frozen=True, kw_only=True):
    """Parameters of a field to be changed."""

    field_name: Text
    field_params: dict[str, Scalar]


# --- databases, aliases, indexes ------------------------------------------------------------------------------------
class DatabaseBody(Members, frozen=True, kw_only=True):
    """About a database itself."""

    db_name: Text
    properties: dict[str, Scalar] = {}


class DatabaseKeysBody(Members, frozen=True, kw_only=True):
    """Properties of a database to be removed."""

    db_name: Text
    property_keys: list[str]


class AliasesBody(Body, frozen=True, kw_only=True):
    """Those of a collection, or all."""

    collection_name: str = ""


class AliasBody(Body, frozen=True, kw_only=True):
    """About one alias."""

    alias_name: Text


class NewAliasBody(CollectionBody, frozen=True, kw_only=True):
    """An alias and what it is to name."""

    alias_name: Text


class IndexNameBody(CollectionBody, frozen=True, kw_only=True):
    """About one index."""

    index_name: Text


class CreateIndexBody(CollectionBody, frozen=True, kw_only=True):
    """Indexes to be made."""

    index_params: list[IndexBody]


class IndexPropertiesBody(IndexNameBody, frozen=True, kw_only=True):
    """Properties of an index to be set."""

    properties: dict[str, Scalar]


class IndexKeysBody(IndexNameBody, frozen=True, kw_only=True):
    """Properties of an index to be removed."""

    property_keys: list[str]


# --- entities -------------------------------------------------------------------------------------------------------
class InsertBody(CollectionBody, frozen=True, kw_only=True):
    """Rows, each an object by field name. One row may stand without its list."""

    data: list[Params] | Params
    partition_name: str = ""


class OperationBody(Members, frozen=True, kw_only=True):
    """What a partial upsert does with a field: `REPLACE`, `ARRAY_APPEND`, `ARRAY_REMOVE`, or `PATH_REPLACE` of what
    stands at `path`, as `[1]` in an array and `["key"][1]` in JSON."""

    field_name: Text
    op: str = "REPLACE"
    path: str = ""


class ConditionBody(Members, frozen=True, kw_only=True):
    """Rows are written where the integer sent for `field` is greater (`gt`), or greater or equal (`gte`), than the
    stored one. `onMissing`: `insert`, `skip` or `error` where there is no row."""

    field: Text
    op: str
    on_missing: str = "insert"


class UpsertBody(InsertBody, frozen=True, kw_only=True):
    """`partialUpdate`: fields that are left out stay as they are. So they do with `fieldOps` and `writeCondition`."""

    partial_update: bool = False
    field_ops: list[OperationBody] = []
    write_condition: ConditionBody | None = None


class DeleteBody(CollectionBody, frozen=True, kw_only=True):
    """`exprParams`: values for `{name}` in the filter."""

    filter: Text
    expr_params: Params = {}
    partition_name: str = ""


class ReadBody(CollectionBody, frozen=True, kw_only=True):
    """What all reads may say. `consistencyLevel`: `Strong`, `Session`, `Bounded`, `Eventually`; or the collection's."""

    partition_names: list[str] = []
    output_fields: list[str] | None = None
    consistency_level: str = ""


class OrderBody(Members, frozen=True, kw_only=True):
    """A field, or a path in JSON as filters write it, and `asc` or `desc`; `nulls`: `first` or `last`."""

    field: Text
    order: str = "asc"
    nulls: str = ""


Order: TypeAlias = list[str | OrderBody]
"""Each key as an object, or as text: `price:desc:nulls_last`."""


class QueryBody(ReadBody, frozen=True, kw_only=True):
    """Rows that pass a filter, or, with `groupByFields`, aggregates of them, which are output fields."""

    filter: str = ""
    limit: int = 100
    offset: int = 0
    group_by_fields: list[str] = []
    order_by_fields: Order = []
    expr_params: Params = {}


class GetBody(ReadBody, frozen=True, kw_only=True):
    """Rows by their keys."""

    id: int | str | list[int | str]


class ScoreBody(Members, frozen=True, kw_only=True):
    """Functions that rank hits."""

    functions: list[FunctionBody] = []
    params: Params = {}


class HighlighterBody(Members, frozen=True, kw_only=True):
    """Marks words in the texts of hits, which then have a member `highlight`. `params`: `highlight_search_text`,
    `highlight_query`, `pre_tags`, `post_tags`, `fragment_size` and the others of Milvus's `LexicalHighlighter`."""

    type: str = "Lexical"
    params: Params = {}


class MetricBody(Members, frozen=True, kw_only=True):
    """`op`: count, sum, avg, min or max, of a field or `_score`; count also of `*`."""

    op: Text
    field_name: Text


class BucketOrderBody(Members, frozen=True, kw_only=True):
    """By the name of a metric, `_count` or `_key`."""

    key: Text
    direction: str = "asc"
    null_first: bool = False


class HitOrderBody(Members, frozen=True, kw_only=True):
    """By a field or `_score`."""

    field_name: Text
    direction: str = "asc"
    null_first: bool = False


class TopHitsBody(Members, frozen=True, kw_only=True):
    """Hits that are shown of each bucket."""

    size: int
    sort: list[HitOrderBody] = []


class AggregationBody(Members, frozen=True, kw_only=True):
    """Buckets of hits with equal values of `fields`, and further ones within them."""

    fields: list[str]
    size: int
    search_size: int = 0
    metrics: dict[str, MetricBody] = {}
    order: list[BucketOrderBody] = []
    top_hits: TopHitsBody | None = None
    sub_aggregation: AggregationBody | None = None


class SearchBody(ReadBody, frozen=True, kw_only=True):
    """Nearest rows to each vector of `data`, or to the rows with these `ids`; with `searchAggregation` buckets of
    them."""

    data: list[Any] = []
    ids: list[int | str] = []
    anns_field: str = ""
    filter: str = ""
    grouping_field: str = ""
    group_size: int = 0
    strict_group_size: bool = False
    order_by_fields: Order = []
    limit: int = 100
    offset: int = 0
    search_params: Params = {}
    params: Params = {}
    expr_params: Params = {}
    function_score: ScoreBody | None = None
    highlighter: HighlighterBody | None = None
    search_aggregation: AggregationBody | None = None


class SubSearchBody(Members, frozen=True, kw_only=True):
    """One search of a hybrid search."""

    data: list[Any]
    anns_field: str = ""
    filter: str = ""
    grouping_field: str = ""
    metric_type: str = ""
    limit: int = 100
    offset: int = 0
    ignore_growing: bool = False
    params: Params = {}
    search_params: Params = {}
    expr_params: Params = {}


class RerankBody(Members, frozen=True, kw_only=True):
    """`strategy`: `rrf` or `weighted`."""

    strategy: str = ""
    params: Params = {}


class HybridBody(ReadBody, frozen=True, kw_only=True):
    """Several searches whose hits become one order."""

    search: list[SubSearchBody]
    rerank: RerankBody = RerankBody()
    limit: int = 100
    offset: int = 0
    grouping_field: str = ""
    group_size: int = 0
    strict_group_size: bool = False
    function_score: ScoreBody | None = None
    highlighter: HighlighterBody | None = None
