"""The scalar index types, with Milvus's rules on which field types each accepts.

The names map to only a few structures; most use sorted distinct values with the rows of each (`scalars.inverted`). A
scan of the column returns the same rows, so an index affects only speed. The one exception is an index with a cast
function: it makes numeric strings compare as numbers, in indexed and unindexed rows alike (`model.index.CastPath`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import ClassVar, Final

from elanus.base.cache_miss import FileBlocks
from elanus.index.contract import ResolvedIndex
from elanus.index.declaration import Declaration
from elanus.index.errors import IndexParameterError
from elanus.index.inverted_index.text_format import is_compressed
from elanus.index.inverted_index.text_postings import TextPostings
from elanus.index.parameters import IntegerParameter
from elanus.index.scalars.contract import IndexedValues, ScalarIndex
from elanus.index.scalars.default_indexes import build_default_index, is_default_index
from elanus.index.scalars.extract import JSON_TYPES, LIST_PREFIX, Cast, column_values, path_values
from elanus.index.scalars.file import is_of_documents
from elanus.index.scalars.inverted import KeyedIndex, keyed_file
from elanus.index.scalars.json_index import DocumentIndex, document_file
from elanus.index.scalars.ngram import GramIndex, gram_file
from elanus.index.scalars.rtree import BoxIndex, box_file
from elanus.index.scalars.text_index import WORDS, TextMatchIndex, words_file
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

CAST_TYPES: Final = frozenset({"BOOL", "DOUBLE", "VARCHAR", "ARRAY_BOOL", "ARRAY_DOUBLE", "ARRAY_VARCHAR", "JSON"})
WHOLE: Final = "JSON"
"""The `json_cast_type` that indexes every value below a JSON path."""
CAST_FUNCTIONS: Final = {"STRING_TO_DOUBLE": "DOUBLE"}
"""The `json_cast_type` that each `json_cast_function` requires."""
INTEGERS: Final = frozenset({DataType.INT8, DataType.INT16, DataType.INT32, DataType.INT64})
NUMBERS: Final = INTEGERS | {DataType.FLOAT, DataType.DOUBLE}


class ScalarType(Declaration):
    """The base class of scalar index types: no metric, and by default an inverted index file."""

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        return ResolvedIndex(self.name, None, {}, needs_file=True)

    def build(self, definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
        """Build the index and return its file as consecutive buffers."""
        return keyed_file(self.name, indexed_values(definition, field, column))

    def load(self, data: memoryview) -> ScalarIndex:
        """Open an index file without copying it. `data` must not change, and the index holds a reference to it."""
        return KeyedIndex(data)


class PagedType(ScalarType):
    """The base class of scalar index types that store their keys in pages, so that a lookup fetches only its pages."""

    def open_blocks(self, data: memoryview, blocks: FileBlocks) -> ScalarIndex:
        """Open a file of which only the trailer is verified. Lookups fetch and verify the pages that they read."""
        return open_key_pages(data, blocks)


class Inverted(PagedType):
    """The INVERTED index type, for scalar values, array elements, and JSON paths with a `json_cast_type`."""

    name = "INVERTED"
    _elements: ClassVar = NUMBERS | {DataType.BOOL, DataType.VARCHAR}

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Check the field type. A JSON field needs a cast type."""
        if field.data_type is DataType.JSON:
            _check_cast(params)
            return
        if _value_type(field) not in self._elements:
            raise IndexParameterError(
                f"INVERTED are not supported on {field.data_type.label} field: "
                "invalid parameter[expected=valid index params][actual=invalid index params]"
            )

    def build(self, definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
        """Build an index of whole documents if `json_cast_type` is JSON, and otherwise an inverted index of values."""
        if is_default_index(definition.index_id):
            return build_default_index(field, column)
        if field.data_type is DataType.JSON and _cast_name(definition) == WHOLE:
            return document_file(self.name, column, definition.document_path(field))
        return super().build(definition, field, column)

    def load(self, data: memoryview) -> ScalarIndex:
        """Open the file as an index of whole JSON documents, or as one of scalar values, whichever it holds."""
        return DocumentIndex(data) if is_of_documents(data) else KeyedIndex(data)


class Bitmap(PagedType):
    """The BITMAP index type, for JSON paths and for low-cardinality fields. The primary key cannot have it."""

    name = "BITMAP"
    _elements: ClassVar = INTEGERS | {DataType.BOOL, DataType.VARCHAR}

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Reject the primary key and unsupported types, including floats."""
        if field.is_primary:
            raise IndexParameterError("create bitmap index on primary key not supported")
        if _is_cast_path(params, field):
            _check_cast(params, {"BOOL", "VARCHAR"})
        elif _value_type(field) not in self._elements:
            raise IndexParameterError("bitmap index are only supported on bool, int, string and array field")

    def build(self, definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
        """Build one bitmap per value, or posting lists if the cardinality is high."""
        return keyed_file(self.name, indexed_values(definition, field, column), has_bitmaps=True)


class Sorted(PagedType):
    """STL_SORT: sorted values, for numeric, string and timestamp fields and sub-fields, and JSON paths."""

    name = "STL_SORT"
    supports_mmap = False
    _elements: ClassVar = NUMBERS | {DataType.VARCHAR, DataType.TIMESTAMPTZ}

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        value_type = _value_type(field) if field.struct_name else field.data_type
        if _is_cast_path(params, field):
            _check_cast(params, {"DOUBLE", "VARCHAR"})
        elif value_type not in self._elements:
            raise IndexParameterError(
                f"STL_SORT are only supported on numeric, varchar or timestamptz field, got {field.data_type.label}"
            )


class Trie(PagedType):
    """Trie: for string fields."""

    name = "Trie"

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        if field.data_type is not DataType.VARCHAR:
            raise IndexParameterError("TRIE are only supported on varchar field")


class Ngram(ScalarType):
    """NGRAM: accelerates LIKE on strings."""

    name = "NGRAM"

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Require a string field or a JSON path cast to VARCHAR, and both gram lengths."""
        if field.data_type is DataType.JSON:
            if "json_cast_type" not in params:
                raise IndexParameterError("JSON field with ngram index must specify json_cast_type")
            if params["json_cast_type"].upper() != "VARCHAR":
                raise IndexParameterError(f"json_cast_type {params['json_cast_type']} is not supported")
        elif field.data_type is not DataType.VARCHAR:
            raise IndexParameterError("Ngram index can only be created on VARCHAR or JSON field")
        if "min_gram" not in params or "max_gram" not in params:
            raise IndexParameterError("Ngram index must specify both min_gram and max_gram")
        low, high = (_gram(name, params[name]) for name in ("min_gram", "max_gram"))
        if not 0 < low <= high:
            raise IndexParameterError(
                f"invalid min_gram or max_gram value for Ngram index, min_gram: {low}, max_gram: {high}"
            )

    def build(self, definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
        """Index the distinct strings and their n-grams."""
        lengths = [int(definition.params[name]) for name in ("min_gram", "max_gram")]
        return gram_file(self.name, indexed_values(definition, field, column), lengths)

    def load(self, data: memoryview) -> ScalarIndex:
        return GramIndex(data)


class FmIndex(ScalarType):
    """FMINDEX: Milvus's substring index, served by n-grams. Its parameters are validated and have no effect."""

    name = "FMINDEX"
    _gram_lengths: ClassVar = (3, 3)
    _sample_rate: ClassVar = IntegerParameter("fm_sa_sample_rate", 4, 256)
    _block_bytes: ClassVar = IntegerParameter("fm_block_bytes", 8, 128)

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        if field.data_type is not DataType.VARCHAR:
            raise IndexParameterError("FMINDEX can only be created on VARCHAR field")
        if self._sample_rate.name in params:
            self._sample_rate.parse(params[self._sample_rate.name])
        if self._block_bytes.name in params:
            block_bytes = self._block_bytes.parse(params[self._block_bytes.name])
            if block_bytes.bit_count() != 1:
                raise IndexParameterError(f"fm_block_bytes must be a power of two, got {block_bytes}")

    def build(self, definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
        return gram_file(self.name, indexed_values(definition, field, column), self._gram_lengths)

    def load(self, data: memoryview) -> ScalarIndex:
        return GramIndex(data)


class RTree(ScalarType):
    """RTREE: for geometry fields."""

    name = "RTREE"

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        if field.data_type is not DataType.GEOMETRY:
            raise IndexParameterError(f"RTREE index can only be built on geometry field, got {field.data_type.label}")

    def build(self, definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
        """Build a packed R-tree of bounding boxes."""
        if is_default_index(definition.index_id):
            return build_default_index(field, column)
        return box_file(self.name, indexed_values(definition, field, column))

    def load(self, data: memoryview) -> ScalarIndex:
        return BoxIndex(data)


class TextMatchIndexType(ScalarType):
    """The full-text index that fields with `enable_match` get automatically. Users cannot request it."""

    name = WORDS

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Always raise IndexParameterError, as for an unknown index type, because users may not request this one."""
        raise IndexParameterError(f"invalid parameter[expected=valid index][actual=invalid index type: {self.name}]")

    def build(self, definition: IndexDefinition, field: FieldSchema, column: Column) -> Sequence[memoryview]:
        """Index all terms with their positions."""
        return words_file(self.name, field, column)

    def load(self, data: memoryview) -> ScalarIndex:
        return TextPostings(data) if is_compressed(data) else TextMatchIndex(data)

    def open_blocks(self, data: memoryview, blocks: FileBlocks) -> ScalarIndex:
        """Open a file of compressed postings of which only the trailer is verified. Lookups verify what they read."""
        return TextPostings(data, blocks)


SCALAR_TYPES: Final = (Inverted(), Bitmap(), Sorted(), Trie(), Ngram(), FmIndex(), RTree(), TextMatchIndexType())
_BY_NAME: Final = {kind.name: kind for kind in SCALAR_TYPES}


def open_key_pages(data: memoryview, verifier: FileBlocks) -> ScalarIndex:
    """Open a file of which only the trailer is verified. Its lookups verify, and so fetch, only what they read."""
    if is_of_documents(data):
        return DocumentIndex(data, verifier)
    return KeyedIndex(data, verifier)


def auto_scalar(field: FieldSchema) -> ScalarType:
    """Return the index type that AUTOINDEX resolves to on a scalar field."""
    match _value_type(field):
        case DataType.BOOL:
            return _BY_NAME["BITMAP"]
        case DataType.TIMESTAMPTZ:
            return _BY_NAME["STL_SORT"]
        case DataType.GEOMETRY:
            return _BY_NAME["RTREE"]
        case DataType.JSON:
            return _BY_NAME["INVERTED"]
        case kind if (kind in INTEGERS or kind is DataType.VARCHAR) and not field.is_primary:
            return _BY_NAME["BITMAP"]  # falls back to posting lists at high cardinality
        case kind if kind in NUMBERS or kind is DataType.VARCHAR:
            return _BY_NAME["INVERTED"]
    raise IndexParameterError(f"create auto index on type:{field.data_type.label} is not supported")


def indexed_values(definition: IndexDefinition, field: FieldSchema, column: Column) -> IndexedValues:
    """Extract the values that a scalar index covers from a column."""
    if field.data_type is not DataType.JSON:
        return column_values(column, field)
    name = _cast_name(definition)
    kind = JSON_TYPES[name.removeprefix(LIST_PREFIX)]
    path = definition.document_path(field)
    return path_values(column, Cast(path, kind, name.startswith(LIST_PREFIX), definition.casts_texts))


def _cast_name(definition: IndexDefinition) -> str:
    return definition.params["json_cast_type"].upper()


def _value_type(field: FieldSchema) -> DataType:
    if field.data_type is DataType.ARRAY:
        return field.element_type
    return field.data_type


def _is_cast_path(params: Mapping[str, str], field: FieldSchema) -> bool:
    return field.data_type is DataType.JSON and "json_cast_type" in params


def _check_cast(params: Mapping[str, str], cast_types: Set[str] = CAST_TYPES) -> None:
    cast = params.get("json_cast_type")
    if cast is None:
        raise IndexParameterError("json index must specify cast type: missing parameter[missing_param=json_cast_type]")
    if cast.upper() not in CAST_TYPES:
        raise IndexParameterError(f"json_cast_type {cast} is not supported")
    if cast.upper() not in cast_types:
        supported = " and ".join(sorted(cast_types))
        raise IndexParameterError(
            f"json_cast_type {cast} is not supported by this index, only {supported}; use INVERTED"
        )
    function = params.get("json_cast_function")
    if function is not None and CAST_FUNCTIONS.get(function.upper()) != cast.upper():
        raise IndexParameterError(f"json_cast_function {function} is not supported for json_cast_type {cast}")


def _gram(name: str, text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise IndexParameterError(f"{name} for Ngram index must be an integer, got: {text}") from None
