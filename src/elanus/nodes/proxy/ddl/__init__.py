"""Calls that define something (collections, indexes, loads, resource groups, rights), checked before the coordinator is
asked.
"""
