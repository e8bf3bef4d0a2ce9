"""Elanus as the vector store of mem0.

    pip install mem0ai langchain  # beside Elanus
    python with_mem0.py

For a server, set `uri` to its address, such as "http://127.0.0.1:19530". LangChain only wraps the two stand-in models,
so that the example needs no API key.
"""

import math
import re
import zlib

from langchain_core.embeddings import Embeddings
from langchain_core.language_models import FakeListChatModel
from mem0 import Memory

import elanus

DIMENSION = 256
MEMORIES = [
    ("Kites hover over open fields", "ann"),
    ("Owls hunt at night", "ann"),
    ("Bats hunt insects at night", "bob"),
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


uri = elanus.address("./mem0.db")

memory = Memory.from_config(
    {
        "vector_store": {
            "provider": "milvus",
            "config": {"url": uri, "token": "", "embedding_model_dims": DIMENSION, "metric_type": "COSINE"},
        },
        "embedder": {"provider": "langchain", "config": {"model": WordEmbeddings()}},
        "llm": {"provider": "langchain", "config": {"model": FakeListChatModel(responses=[])}},
        "history_db_path": ":memory:",
    }
)
for text, user in MEMORIES:
    memory.add(text, user_id=user, infer=False)  # store the text as it is, without calling the language model

(found,) = memory.search("which animals hunt insects at night?", filters={"user_id": "ann"}, top_k=1)["results"]
print(found["memory"])  # Owls hunt at night
