"""Elanus as a LlamaIndex vector store.

    pip install llama-index-vector-stores-milvus  # beside Elanus
    python with_llamaindex.py

For a server, set `uri` to its address, such as "http://127.0.0.1:19530".
"""

import math
import re
import zlib

from llama_index.core import StorageContext, VectorStoreIndex
from llama_index.core.embeddings import BaseEmbedding
from llama_index.core.schema import TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters
from llama_index.vector_stores.milvus import MilvusVectorStore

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


class WordEmbedding(BaseEmbedding):
    def _get_text_embedding(self, text: str) -> list[float]:
        return embed(text)

    def _get_query_embedding(self, query: str) -> list[float]:
        return embed(query)

    async def _aget_query_embedding(self, query: str) -> list[float]:
        return embed(query)


uri = elanus.address("./llamaindex.db")

store = MilvusVectorStore(uri=uri, dim=DIMENSION, overwrite=True)
index = VectorStoreIndex(
    [TextNode(text=text, metadata={"topic": topic}) for text, topic in NOTES],
    storage_context=StorageContext.from_defaults(vector_store=store),
    embed_model=WordEmbedding(),
)

birds = MetadataFilters(filters=[MetadataFilter(key="topic", value="birds")])
(found,) = index.as_retriever(similarity_top_k=1, filters=birds).retrieve("which animals hunt insects at night?")
print(found.text)  # Owls hunt at night
