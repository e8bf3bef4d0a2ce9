"""Matches the fields and partitions of an undelete's source with those of the collection that gets its rows."""

from __future__ import annotations

from elanus.model.errors import BadParameterError
from elanus.model.schema import FieldSchema
from elanus.nodes.proxy.collection_info import CollectionEntry


def shared_fields(source: CollectionEntry, target: CollectionEntry) -> dict[str, int]:
    """Return the source's id of each field whose values the target takes as they are stored, by name.

    The target fills its other fields as an insert would. Raises BadParameterError if it cannot hold a field's values.
    """
    if source.primary.name != target.primary.name:
        raise _mismatch(source, target, f"its primary key is {source.primary.name}, not {target.primary.name}")
    field_ids = {}
    for field in target.schema.fields:
        other = source.fields.get(field.name)
        if other is None or (field.is_function_output and not _has_same_function(source, target, field.name)):
            continue
        if source.schema.may_hold_dropped_terms(other):
            continue
        if not _holds(field, other) and source.collection_id != target.collection_id:
            raise _mismatch(source, target, f"its field {field.name} has another type, or wider limits")
        field_ids[field.name] = other.field_id
    return field_ids


def target_partition_id(source: CollectionEntry, target: CollectionEntry, partition_id: int) -> int:
    """Return the partition for the rows of a source's partition; 0 if the partition key decides."""
    if source.collection_id == target.collection_id:
        return partition_id
    if target.partition_key is not None:
        return 0
    name = next((name for name, known_id in source.partitions.items() if known_id == partition_id), "")
    if name not in target.partitions:
        raise _mismatch(source, target, f"it has rows in the partition {name}, so create that first")
    return target.partitions[name]


def _holds(field: FieldSchema, other: FieldSchema) -> bool:
    """Return whether every value of `other` is valid in `field`."""
    if (field.data_type, field.element_type) != (other.data_type, other.element_type):
        return False
    if other.nullable > field.nullable or other.element_nullable > field.element_nullable:
        return False
    if field.type_params.get("dim") != other.type_params.get("dim"):
        return False
    limits = field.type_params.keys() & other.type_params.keys() & {"max_length", "max_capacity"}
    return all(int(other.type_params[limit]) <= int(field.type_params[limit]) for limit in limits)


def _has_same_function(source: CollectionEntry, target: CollectionEntry, output_name: str) -> bool:
    return _describe_function(source, output_name) == _describe_function(target, output_name)


def _describe_function(entry: CollectionEntry, output_name: str) -> object:
    """Return what decides the values of an output field: the function, and its inputs with their parameters."""
    for function in entry.schema.functions:
        if output_name in function.output_field_names:
            inputs = [entry.fields[name] for name in function.input_field_names]
            return function.function_type, function.params, [(field.name, field.type_params) for field in inputs]
    return None


def _mismatch(source: CollectionEntry, target: CollectionEntry, reason: str) -> BadParameterError:
    return BadParameterError(f"the rows of {source.name} cannot be brought into {target.name}: {reason}")
