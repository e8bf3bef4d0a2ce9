"""The clients that `elanus.connect` returns: subclasses of pymilvus's, which run in the user's process.

Most of its modules import pymilvus, so `elanus` loads them on first use. None imports the server.
"""
