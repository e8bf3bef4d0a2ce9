"""Client-side import and export: moves dataframes and files to and from a server.

It runs in the user's process and uses only Milvus's protocol, so it works with any Milvus server.

An import's directories use each other in one direction: `values`, `readers`, `schema`, `tables`, `documents`.
"""

from elanus.exchange.reading import Split, Splits, read, splits
from elanus.exchange.writing import Written, write

__all__ = ["Split", "Splits", "Written", "read", "splits", "write"]
