"""The analyzer settings of fields, and Milvus's rules for them."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache

import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import Column
from elanus.model.errors import BadParameterError
from elanus.model.schema import ANALYZER_FILES, CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.segment import SegmentEntry
from elanus.model.types import DataType, FunctionType
from elanus.text.analyzer import ANALYZERS_MAX, Analyzer, make_analyzer
from elanus.text.errors import AnalyzerError
from elanus.text.files import with_files
from elanus.text.multi_analyzer import MultiAnalyzer, make_multi_analyzer


def _is_on(field: FieldSchema, name: str) -> bool:
    return field.type_params.get(name, "").lower() == "true"


def is_analyzed(field: FieldSchema) -> bool:
    """Return whether the field has an analyzer."""
    return _is_on(field, "enable_analyzer")


def is_matched(field: FieldSchema) -> bool:
    """Return whether text match filters are enabled on the field."""
    return _is_on(field, "enable_match")


def blank_nulls(column: Column) -> pa.Array:
    """Return a string column's values with nulls replaced by empty strings."""
    return column.values if column.valid is None else pc.if_else(pa.array(column.valid), column.values, "")


def field_analyzer(field: FieldSchema) -> Analyzer:
    """Return the field's analyzer, by default the standard one."""
    return _analyzer(field.type_params.get("analyzer_params", ""), field.type_params.get(ANALYZER_FILES, ""))


@lru_cache(maxsize=ANALYZERS_MAX)
def _analyzer(parameters: str, files: str) -> Analyzer:
    return make_analyzer(with_files(parameters, files))


def multi_analyzer_of(field: FieldSchema) -> MultiAnalyzer | None:
    """Return the field's multi-analyzer, which another field selects from per row, or None."""
    parameters = field.type_params.get("multi_analyzer_params")
    return None if parameters is None else _multi_analyzer(parameters, field.type_params.get(ANALYZER_FILES, ""))


@lru_cache(maxsize=ANALYZERS_MAX)
def _multi_analyzer(parameters: str, files: str) -> MultiAnalyzer:
    return make_multi_analyzer(with_files(parameters, files, is_multi=True))


def analyzer_selector_field(field: FieldSchema) -> str:
    """Return the name of the field that selects each row's analyzer, or an empty string."""
    several = multi_analyzer_of(field)
    return "" if several is None else several.by_field


def analysis_blocks(field: FieldSchema) -> bool:
    """Return whether analyzing the field's texts waits for another process."""
    return is_analyzed(field) and (multi_analyzer_of(field) or field_analyzer(field)).waits


def analyzer_fingerprints(schema: CollectionSchema) -> dict[int, str]:
    """Return the analyzer's version for each function output field that is computed from terms, by field id.

    A remote tokenizer has no known version, and neither has an analyzer whose package is missing. The
    drop of an extra input changes the terms as well, so it changes the fingerprint.
    """
    fields = {field.name: field for field in schema.fields}
    fingerprints = {}
    for function in schema.functions:
        if function.function_type not in (FunctionType.BM25, FunctionType.MINHASH):
            continue
        text = fields[function.input_field_names[0]]
        output = fields[function.output_field_names[0]]
        with suppress(AnalyzerError):
            analyzer = multi_analyzer_of(text) or field_analyzer(text)
            version = "" if analyzer.is_remote else analyzer.version
            if fingerprint := version + _drop_marker(function):
                fingerprints[output.field_id] = fingerprint
    return fingerprints


def _drop_marker(function: FunctionSchema) -> str:
    return f"/dropped {function.dropped_input_count}" if function.dropped_input_count else ""


def may_have_dropped_terms(entry: SegmentEntry, schema: CollectionSchema) -> bool:
    """Return whether a segment is not yet known to be free of the terms of every dropped extra input."""
    for field in filter(schema.may_hold_dropped_terms, schema.fields):
        function = schema.function_of(field.name)
        assert function is not None
        is_verified = entry.analyzers.get(field.field_id, "").endswith(_drop_marker(function))
        if not is_verified or entry.lacks_output(field.field_id):
            return True
    return False


def is_matched_by_plugin(field: FieldSchema) -> bool:
    """Return whether text matches on the field run a plug-in analyzer that is installed."""
    return is_matched(field) and is_analyzed(field) and not analyzer_fault(field) and field_analyzer(field).is_plugin


def check_analyzable(field: FieldSchema, column: Column) -> None:
    """Raise BadParameterError, naming the first such row, if the field's analyzer fails on one of these texts."""
    analyzer, texts = field_analyzer(field), blank_nulls(column)
    try:
        analyzer.tokens(texts)
    except AnalyzerError as error:
        start, stop = 0, len(texts)
        while stop - start > 1:
            middle = (start + stop) // 2
            try:
                analyzer.tokens(texts[start:middle])
                start = middle
            except AnalyzerError:
                stop = middle
        raise BadParameterError(f"field {field.name}, row {start}: {error.message}") from error


def analyzer_fault(field: FieldSchema) -> str:
    """Return why this process cannot build a stored field's analyzer, or an empty string."""
    try:
        analysis_blocks(field)
    except AnalyzerError as error:
        return error.message
    return ""


def check_text_fields(schema: CollectionSchema) -> None:
    """Reject invalid analyzers, and fields that need an analyzer but have none."""
    for field in schema.fields:
        if not is_analyzed(field) and not is_matched(field):
            continue
        if not field.data_type.is_string:
            raise BadParameterError(f"field {field.name} has an analyzer, so it should be VarChar or Text")
        if not is_analyzed(field):
            raise BadParameterError(
                f"field {field.name} which has enable_match or is input of BM25 function must also enable_analyzer"
            )
        try:
            _check_analyzer(field, schema)
        except AnalyzerError as error:
            raise BadParameterError(f"field {field.name}: {error.message}") from error


def check_analyzer_unused(schema: CollectionSchema, name: str) -> None:
    """Raise BadParameterError unless this is a text field from whose analyzer nothing stored is derived."""
    field = schema.field(name)
    if field is None or not field.data_type.is_string:
        raise BadParameterError(f"can not alter analyzer params for non-string field {name}")
    if is_matched(field):
        raise BadParameterError(f"can not alter analyzer params for field {name} after text match is enabled")
    for function in schema.functions:
        if name in function.input_field_names and _uses_analyzer(function):
            raise BadParameterError(
                f"can not alter analyzer params for field {name}, which is the input of function {function.name}: "
                "drop the function first"
            )


def _uses_analyzer(function: FunctionSchema) -> bool:
    if function.function_type == FunctionType.MINHASH:
        return all(key.lower() != "token_level" or level != "char" for key, level in function.params.items())
    return function.function_type == FunctionType.BM25


def _check_analyzer(field: FieldSchema, schema: CollectionSchema) -> None:
    several = field.type_params.get("multi_analyzer_params")
    if several is None:
        if field_analyzer(field).is_remote and is_matched(field):
            raise BadParameterError(
                f"field {field.name}: filters cannot wait for tokenizer grpc: leave out enable_match"
            )
        return
    if is_matched(field):
        raise BadParameterError(f"multi analyzer now only support for bm25, but now field {field.name} enable match")
    if "analyzer_params" in field.type_params:
        raise BadParameterError(f"field {field.name} analyzer params should be none if has multi analyzer params")
    decider = analyzer_selector_field(field)
    found = schema.field(decider)
    if found is None:
        raise BadParameterError(f"multi analyzer dependent field {decider} not exist in collection {schema.name}")
    if found.data_type is not DataType.VARCHAR:
        raise BadParameterError(
            f"multi analyzer params now only support by string field, but field {decider} is not string"
        )
