"""Keeps a collection's passages equal to a directory of documents. The server sees only rows."""
