"""Milvus's RESTful API: decodes JSON into the values of `model.requests` and encodes replies as JSON.

Every route runs calls of `wire.rpc_table`, so support, metrics and access control are defined once for REST and gRPC.
`paths` lists the routes, and `dispatch` receives requests from the HTTP server.
"""
