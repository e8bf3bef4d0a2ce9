"""The internal RPC between the processes of a cluster: calls to role protocols over framed streams.

The protocol is private to Elanus and independent of Milvus's messages. A small call costs the caller a quarter of the
CPU time of a gRPC call. `transport` implements `nodes.protocols.transport`, `frames` is a connection, and `dispatch`
turns frames into calls of roles.
"""
