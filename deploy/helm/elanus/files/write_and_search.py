"""`helm test`: writes to a temporary collection at the URI in the first argument, and searches it."""

import os
import sys
import uuid

from pymilvus import MilvusClient

TIMEOUT_S = 120
ROWS = 100

uri, name = sys.argv[1], f"helm_test_{uuid.uuid4().hex}"
authority = os.environ.get("SSL_CERT_FILE") if uri.startswith("https:") else None
tls = {"server_pem_path": authority} if authority else {}
client = MilvusClient(uri, token=os.environ.get("ELANUS_TOKEN", ""), timeout=TIMEOUT_S, **tls)


def expect_nearest(key: int) -> None:
    (hits,) = client.search(name, [[key, 1.0]], limit=1, consistency_level="Strong", timeout=TIMEOUT_S)
    if [hit["id"] for hit in hits] != [key]:
        sys.exit(f"the search for row {key} returned {hits}")


client.create_collection(name, dimension=2, metric_type="L2", timeout=TIMEOUT_S)
try:
    client.insert(name, [{"id": key, "vector": [key, 1.0]} for key in range(ROWS)], timeout=TIMEOUT_S)
    expect_nearest(7)
    client.flush(name, timeout=TIMEOUT_S)
    expect_nearest(8)
finally:
    client.drop_collection(name, timeout=TIMEOUT_S)
sys.stdout.write(f"{uri}: wrote {ROWS} rows, and searched them before and after a flush\n")
