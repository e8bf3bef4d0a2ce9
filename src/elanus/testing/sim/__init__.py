"""The deterministic simulator: runs the production code of a whole deployment in one process, with faults, from one
integer seed.

Only the runtime in `base/` and the storage and transport interfaces are replaced. `loop` provides virtual time and
processes that can be paused or killed at any await. `hosts`, `network`, `bucket`, `broker`, `etcd` and `meta` simulate
the infrastructure, and `faults` breaks it according to a plan. `workload` provides the clients, `linearizability` and
`testing.invariants` check that nothing was lost, and `run` runs one seed.
"""
