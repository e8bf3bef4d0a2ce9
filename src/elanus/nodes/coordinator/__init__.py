"""The coordinator: DDL, ids, timestamps, and the placement of channels, segments and background tasks.

Exactly one coordinator is active. It wins the election by creating one key under a lease. The key's create revision is
its term, and each of its transactions compares that revision, so a former leader cannot change anything. State outside
the meta store (where segments are loaded, build progress) is rebuilt by reconciliation loops, which compare desired
with observed state and run the missing idempotent steps.
"""
