"""Settings, and the URLs that name the metadata store, the object store and the WAL."""
