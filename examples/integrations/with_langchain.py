"""Elanus as a LangChain vector store.

    pip install langchain-milvus  # beside Elanus
    python with_langchain.py

For a server, set `uri` to its address, such as "http://127.0.0.1:19530".
"""

import math
import re
import zlib

from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_milvus import Milvus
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


class WordEmbeddings(Embeddings):
    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        return [embed(text) for text in texts]

    def embed_query(self, text: str) -> list[float]:
        return embed(text)


uri = elanus.address("./langchain.db")
# langchain-milvus looks its connection up under an alias that pymilvus does not register, whatever the server.
connections.connect(alias=MilvusClient(uri)._using, uri=uri)

store = Milvus(WordEmbeddings(), connection_args={"uri": uri}, auto_id=True, drop_old=True)
store.add_documents([Document(text, metadata={"topic": topic}) for text, topic in NOTES])

(found,) = store.similarity_search("which animals hunt insects at night?", k=1, expr='topic == "birds"')
print(found.page_content)  # Owls hunt at night
