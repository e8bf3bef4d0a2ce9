"""Vector and scalar indexes: the index types, how they are built and mapped, and how filtered search keeps its recall.

The package works on arrays and row masks, never on segments. `contract` defines the interfaces, `registry` finds an
index type by name, and `file` is the file format. For a search, `states` picks the planner for a segment's state, and
`planner` chooses by estimated cost between the index and `scan.brute_force`. `ways` names every method of searching.
"""
