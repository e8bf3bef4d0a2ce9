"""Vector and scalar indexes: the index types, how they are built and mapped, and how filtered search keeps its recall.

This package works on arrays and row masks, never on segments. `registry` finds an index type by name,
`scan.brute_force` searches without an index, and `planner` chooses between the two.
"""
