"""The columns that Spark, Ray and others store in the names of directories, such as `tenant=7/`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import unquote

from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType

INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""A value that is read as an integer. One with leading zeros is text."""
_PADDING: Final = re.compile(r"^0+(?=[0-9])")
_NULL: Final = "__HIVE_DEFAULT_PARTITION__"
DirectoryValues = Mapping[str, str | None]
"""What the directories of one file name, by column."""


def parse_directories(directories: Iterable[str]) -> dict[str, str | None]:
    """Return the values that these directories name, by column."""
    pairs = (directory.split("=", 1) for directory in directories if "=" in directory)
    return {unquote(name): None if value == _NULL else unquote(value) for name, value in pairs}


def find_text_columns(partitions: Iterable[DirectoryValues]) -> set[str]:
    """Return the columns that are text, because one of their values is no integer. The others are integers."""
    return {
        name
        for values in partitions
        for name, value in values.items()
        if value is not None and not INTEGER.fullmatch(value)
    }


def fillable_fields(schema: CollectionSchema) -> dict[str, DataType]:
    """Return the types of the fields that the collection does not generate."""
    fields = (field for field in schema.fields if not (field.is_dynamic or field.auto_id or field.is_function_output))
    return {field.name: field.data_type for field in fields}


def fit_to_fields(
    outer: DirectoryValues, inner: DirectoryValues, fields: Mapping[str, DataType]
) -> dict[str, str | None]:
    """Return one file's values, from the directories of the table's own location (`outer`) and those below it.

    The outer ones fill only `fields`, since they often say where the table is stored, and not what its rows hold. For a
    numeric field, leading zeros are padding, as in `month=09`.
    """
    values = {name: text for name, text in outer.items() if name in fields} | dict(inner)
    for name, text in values.items():
        if text is not None and name in fields and fields[name].is_number:
            values[name] = _PADDING.sub("", text)
    return values
