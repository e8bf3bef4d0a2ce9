"""Operating-system process facilities: cgroups, locks, subprocesses, allocator tuning."""
