"""The clients that `elanus.connect` returns: subclasses of pymilvus's, which run in the user's process.

The package imports pymilvus, so `elanus` loads it on first use. It never imports the server.
"""
