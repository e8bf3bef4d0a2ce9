"""Observes client requests: metrics by collection, the slow-query log, the access log and traces."""
