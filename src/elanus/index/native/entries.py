"""The graph kernel's entry points."""

from elanus.index.native.build import fill_terms, insert
from elanus.index.native.search import scan, search

__all__ = ["fill_terms", "insert", "scan", "search"]
