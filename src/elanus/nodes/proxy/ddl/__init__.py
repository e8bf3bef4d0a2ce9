"""Validation of DDL calls (collections, indexes, loads, resource groups, RBAC) before they reach the coordinator."""
