"""The server's cost of a search under an equality policy, over that of the same search with the filter written out.

  python -m bench.parts.row_policies

Two servers hold the same rows, and only one protects them. They are called in alternating rounds, as in `search_cpu`.
The tenant changes with each search, among few tenants and among many. A principal's first search also fetches its tags.
"""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import Any, Final

import numpy as np
from pymilvus import MilvusClient

from bench.parts.search_cpu import ROUNDS, measured, plain_vectors
from bench.support.client_process import ClientProcess
from bench.support.raw_calls import NAME, fill, search_call, start, varied
from bench.support.results import print_row, print_table

TENANTS: Final[dict[str, list[Any]]] = {"source": [0, 1, 2], "title": [f"x{7 * number}" for number in range(2000)]}
"""For each field that a policy compares, the tenants' values."""


def main() -> None:
    """Measure and print."""
    vectors = plain_vectors()
    with ExitStack() as stack:
        protected, plain = start(stack, None), start(stack, None)
        for _, port in (protected, plain):
            fill(port, vectors)
        admin = stack.enter_context(closing(MilvusClient(f"http://127.0.0.1:{protected[1]}")))
        admin.alter_collection_properties(NAME, {"rls.enabled": "true"})
        client = stack.enter_context(ClientProcess())
        print_table(["Tenants", "Policy, ms", "Filter, ms", "Ratio (quartiles)"])
        for field, values in TENANTS.items():
            admin.drop_row_policy(NAME, "own")
            admin.create_row_policy(NAME, "own", "permissive", "search", f"{field} == $current_principal_tags['own']")
            for value in values:
                admin.set_rls_principal_tags(NAME, str(value), {"own": value})
            queries = [(vectors[number, None], values[number % len(values)]) for number in range(max(99, len(values)))]
            by_policy = varied([search_call(vector, 10, rls_principal=str(value)) for vector, value in queries])
            by_filter = varied([search_call(vector, 10, expr=f"{field} == {value!r}") for vector, value in queries])
            sides = ((*protected, by_policy), (*plain, by_filter))
            policy_ms, filter_ms = np.array([[measured(client, *one, 1)[0] for one in sides] for _ in range(ROUNDS)]).T
            low, middle, high = np.percentile(policy_ms / filter_ms, (25, 50, 75))
            medians = (f"{np.median(one):.2f}" for one in (policy_ms, filter_ms))
            print_row(f"{len(values):,}", *medians, f"{middle:.2f} ({low:.2f} to {high:.2f})")


if __name__ == "__main__":
    main()
