"""The parameters and key variables of each embedding provider, as the manual lists them.

As in Milvus, the server ignores any other parameter. A client that builds a function from its user's input can refuse
them with this table. Parameter names are compared in lower case.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from elanus.model import pooling, prompts
from elanus.model.schema import EXTRA_INPUTS


class ProviderUsage(NamedTuple):
    """The names of the parameters that a provider's function takes, and the server's variables for its key."""

    parameters: frozenset[str]
    key_variables: tuple[str, ...] = ()


_COMMON: Final = frozenset(
    ("provider", "model_name", "dim", EXTRA_INPUTS, prompts.INGESTION_PROMPT, prompts.SEARCH_PROMPT, prompts.APPLY)
)
_REMOTE: Final = _COMMON | {"url", "endpoint", "credential", "max_client_batch_size"}

EMBEDDING_USAGE: Final[Mapping[str, ProviderUsage]] = {
    "openai": ProviderUsage(_REMOTE | {"user"}, ("MILVUS_OPENAI_API_KEY",)),
    "azure_openai": ProviderUsage(
        _REMOTE | {"user"}, ("MILVUS_AZURE_OPENAI_API_KEY", "MILVUS_AZURE_OPENAI_RESOURCE_NAME")
    ),
    "bedrock": ProviderUsage(
        _REMOTE | {"region", "normalize"}, ("MILVUS_BEDROCK_ACCESS_KEY_ID", "MILVUS_BEDROCK_SECRET_ACCESS_KEY")
    ),
    "cohere": ProviderUsage(_REMOTE | {"truncate"}, ("MILVUS_COHERE_API_KEY",)),
    "dashscope": ProviderUsage(_REMOTE, ("MILVUS_DASHSCOPE_API_KEY",)),
    "gemini": ProviderUsage(_REMOTE | {"task"}, ("MILVUS_GEMINI_API_KEY",)),
    "huggingface": ProviderUsage(
        _REMOTE | {"normalize", "truncate", "truncation_direction", "prompt_name"}, ("MILVUS_HUGGINGFACE_API_KEY",)
    ),
    "siliconflow": ProviderUsage(_REMOTE, ("MILVUS_SILICONFLOW_API_KEY",)),
    "vertexai": ProviderUsage(_REMOTE | {"projectid", "location", "task"}, ("MILVUS_GOOGLE_APPLICATION_CREDENTIALS",)),
    "voyageai": ProviderUsage(_REMOTE | {"truncation"}, ("MILVUS_VOYAGEAI_API_KEY",)),
    "tei": ProviderUsage(_REMOTE | {"truncate", "truncation_direction"}, ("MILVUS_TEI_API_KEY",)),
    "local": ProviderUsage(_COMMON | {"revision", "plugin_revision", pooling.POOLING, pooling.MAX_TOKENS}),
}
