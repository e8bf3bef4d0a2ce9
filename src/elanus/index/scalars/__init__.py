"""Scalar indexes: files that map values to rows, and the lookups that answer filter predicates from them.

`extract` gets the indexed values from a column, `dictionary` holds the sorted distinct values, `postings` the rows of
each, and `inverted` combines the three. `contract` is the interface to the rest of the package. A lookup always returns
the rows that a scan would, or a superset of them.
"""
