"""An HTTP server for gRPC and plain requests, with HTTP/2 and HTTP/1.1 on one port.

It is independent of the application and imports nothing else from this project. `server` listens and shuts down; `tls`
encrypts; `protocol_detection` picks the protocol from a connection's first bytes; `http2` and `http1` implement the
protocols; `headers` is HPACK; `grpc` is the gRPC framing; `limits` bounds the resources of each peer and of all
together.

It exists because no maintained Python server handles gRPC this cheaply without closing busy connections. A call takes a
quarter of the CPU time that it takes through grpc.aio.
"""
