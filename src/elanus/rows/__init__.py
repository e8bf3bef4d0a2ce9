"""Prepares incoming rows for storage: validation, conversion, default values and routing to shards.

The proxy uses this package for requests, and data nodes for imported files. Nothing here waits or calls another role.

- `schema` validates schemas, `names` validates field names, and `rules` holds what a schema requires of rows.
- `validate_request` checks a request's columns, and `validate_column` the values of one column. `time_and_geometry`
  converts timestamps and geometries to and from their stored form. `structs` and `array_operations` handle arrays.
- `defaults` fills in the fields that were not sent.
- `routing` computes each row's shard and partition.
- `field_ops` and `write_conditions` define what a partial upsert does to existing rows, and to which.
- `files` reads rows from files, using `json_reader` and `parquet`. `from_arrow` and `from_json` convert the values to
  columns.
- `table_listing` and `hive_partitions` decide which files of a directory count, and which columns their paths name.
  `engine_types`, `spark_vectors` and `integer_times` convert Arrow's types. `elanus import` uses the same rules.
"""
