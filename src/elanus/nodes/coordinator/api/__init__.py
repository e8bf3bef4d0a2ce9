"""The coordinator's request handlers, one module per kind of object."""
