"""The graph kernel's entry points."""

from elanus.index.native.build import fill_terms, insert
from elanus.index.native.narrow import scan_narrow
from elanus.index.native.search import scan, search
from elanus.index.native.sign_codes import add_max_sim_estimates
from elanus.index.native.two_bits import encode_two_bits

__all__ = ["add_max_sim_estimates", "encode_two_bits", "fill_terms", "insert", "scan", "scan_narrow", "search"]
