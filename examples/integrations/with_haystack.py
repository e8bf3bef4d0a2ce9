"""Elanus as a Haystack document store.

    pip install milvus-haystack  # beside Elanus
    python with_haystack.py

For a server, set `uri` to its address, such as "http://127.0.0.1:19530".
"""

import math
import re
import zlib

from haystack import Document
from milvus_haystack import MilvusDocumentStore, MilvusEmbeddingRetriever
from pymilvus import MilvusClient, connections

import elanus

DIMENSION = 256
NOTES = [
    ("Kites hover over open fields", "birds"),
    ("Owls hunt at night", "birds"),
    ("Bats hunt insects at night", "mammals"),
]


def embed(text: str) -> list[float]:
    """Return a bag-of-words vector. Replace this with a real embedding model."""
    vector = [0.0] * DIMENSION
    for word in re.findall(r"\w+", text.lower()):
        vector[zlib.crc32(word.encode()) % DIMENSION] += 1.0
    length = math.hypot(*vector) or 1.0
    return [value / length for value in vector]


uri = elanus.address("./haystack.db")
# milvus-haystack looks its connection up under an alias that pymilvus does not register, whatever the server.
connections.connect(alias=MilvusClient(uri)._using, uri=uri)

store = MilvusDocumentStore(connection_args={"uri": uri}, drop_old=True)
store.write_documents([Document(content=text, meta={"topic": topic}, embedding=embed(text)) for text, topic in NOTES])

retriever = MilvusEmbeddingRetriever(
    store, filters={"field": "meta.topic", "operator": "==", "value": "birds"}, top_k=1
)
(found,) = retriever.run(embed("which animals hunt insects at night?"))["documents"]
print(found.content)  # Owls hunt at night
