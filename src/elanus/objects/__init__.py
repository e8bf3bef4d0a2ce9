"""The object store: immutable files under write-once keys.

`store` defines the interface, which `memory`, `posix` and `remote` implement. `cache` is a disk cache for a remote
store. `paths` builds and parses all keys. `checksums` writes and verifies the files that manifests list.
"""
