"""The gRPC and HTTP listeners, with TLS and health checks."""
