"""Writes rows as another collection stored them, which the checks for new input would refuse or change.

Schema changes leave such rows: values above a lowered limit, dynamic keys that a later field hides, and null
embeddings. A copy keeps keys and embeddings through properties of its temporary collection.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import ARRAY_CAPACITY_MAX, TEXT_BYTES_MAX, VARCHAR_BYTES_MAX
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema, FunctionSchema, StructSchema
from elanus.model.types import DataType, FunctionType

_MEMBERS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def embedding_functions(schema: CollectionSchema) -> dict[str, FunctionSchema]:
    """Return the functions that call a model, by output field. The others are cheap to compute again."""
    return {
        function.output_field_names[0]: function
        for function in schema.functions
        if function.function_type == FunctionType.TEXT_EMBEDDING
    }


def single_input_embeddings(schema: CollectionSchema) -> dict[str, FunctionSchema]:
    """Return the `embedding_functions` without extra inputs, for which equal texts mean equal vectors."""
    return {name: function for name, function in embedding_functions(schema).items() if not function.extra_input_names}


def may_hide_keys(columns: Mapping[str, pa.Array]) -> bool:
    """Return False if no column has the name of a key in the column `$meta`."""
    documents = columns.get(DYNAMIC_FIELD_NAME)
    if documents is None or documents.type not in (pa.large_string(), pa.large_binary()):
        return False
    return bool(pc.any(_mention_names(documents, columns)).as_py())


def _mention_names(documents: pa.Array, names: Collection[str]) -> pa.Array:
    pattern = "|".join([*(f'"{re.escape(name)}"' for name in names if name.isidentifier()), r"\\u00[3-7]"])
    return pc.fill_null(pc.match_substring_regex(documents, pattern), False)


def without_hidden_keys(batch: pa.RecordBatch, field_names: Collection[str]) -> tuple[pa.RecordBatch, set[str]]:
    """Remove the dynamic keys that have a field's name, and return their names too. Only Elanus takes them."""
    if DYNAMIC_FIELD_NAME not in batch.schema.names:
        return batch, set()
    documents = batch[DYNAMIC_FIELD_NAME]
    may_clash = _mention_names(documents, field_names)
    removed: set[str] = set()
    replacements = []
    for text in documents.filter(may_clash).to_pylist():
        members = _MEMBERS.decode(text)
        hidden = members.keys() & field_names
        removed |= hidden
        visible = {key: value for key, value in members.items() if key not in hidden}
        replacements.append(msgspec.json.encode(visible).decode() if hidden else text)
    if removed:
        documents = pc.replace_with_mask(documents, may_clash, pa.array(replacements, documents.type))
        batch = batch.set_column(batch.schema.get_field_index(DYNAMIC_FIELD_NAME), DYNAMIC_FIELD_NAME, documents)
    return batch, removed


def declared_limits(schema: CollectionSchema) -> dict[str, dict[str, str]]:
    """Return the lengths and capacities by field. Struct arrays come first, since they set those of their fields."""
    parts: list[StructSchema | FieldSchema] = [*schema.structs, *schema.fields]
    limits = {
        part.name: {key: value for key, value in part.type_params.items() if key in ("max_length", "max_capacity")}
        for part in parts
    }
    return {name: values for name, values in limits.items() if values}


def lift_limits(message: Any) -> None:
    """Raise every length and capacity of a `CollectionSchema` message as far as any stored value can reach."""
    structs = message.struct_array_fields
    for part in (*message.fields, *structs, *(field for struct in structs for field in struct.fields)):
        for pair in part.type_params:
            if pair.key == "max_capacity":
                pair.value = str(ARRAY_CAPACITY_MAX)
            elif pair.key == "max_length":
                is_text = getattr(part, "data_type", None) == DataType.TEXT
                pair.value = str(TEXT_BYTES_MAX if is_text else max(VARCHAR_BYTES_MAX, int(pair.value)))


def restore_properties(client: Any, collection: str, keys: Collection[str], original: Mapping[str, str]) -> None:
    """Give these properties their original values, or drop those that had none."""
    if values := {key: original[key] for key in keys if key in original}:
        client.alter_collection_properties(collection, values)
    if absent := [key for key in keys if key not in original]:
        client.drop_collection_properties(collection, absent)
