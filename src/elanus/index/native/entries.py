"""The graph kernel's entry points."""

from elanus.index.native.build import fill_terms, insert
from elanus.index.native.search import scan, search
from elanus.index.native.two_bits import encode_two_bits

__all__ = ["encode_two_bits", "fill_terms", "insert", "scan", "search"]
