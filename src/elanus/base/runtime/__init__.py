"""The injected runtime: clock, randomness, tasks, thread pools and files, and helpers built on them."""
