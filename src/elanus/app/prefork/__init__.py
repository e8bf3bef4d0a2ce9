"""Several processes serving one port: a primary with read workers, or a pool of proxies."""
