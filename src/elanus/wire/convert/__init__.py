"""Converts between Milvus's protobuf messages and the model's values."""
