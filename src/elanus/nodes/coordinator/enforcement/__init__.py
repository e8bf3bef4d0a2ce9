"""Distributes rate limits, disk quotas and the RBAC policy to the proxies."""
