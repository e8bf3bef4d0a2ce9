"""Grouped search: the best hits for each value of a field."""
