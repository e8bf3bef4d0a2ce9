"""The RPC interfaces between roles, their serialization and their transport."""
