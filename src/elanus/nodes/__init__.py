"""The Milvus roles, one package each, and the RPC protocols between them. Roles never import each other."""
