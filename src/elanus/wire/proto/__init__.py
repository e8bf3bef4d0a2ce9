"""Milvus's protobuf message classes, and a reader and writer for the protobuf encoding."""
