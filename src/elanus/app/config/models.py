"""Settings for embedding and reranking models."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from elanus.app.config.sections import Section
from elanus.base.addresses import parse_origins
from elanus.functions.providers.allowlist import ProviderPolicy

_KEY_PARTS: Final = frozenset(("apikey", "resource_name", "access_key_id", "secret_access_key", "credential_json"))


class ModelSettings(Section, frozen=True, kw_only=True):
    """Embedding and reranking models, called by the functions of a schema or a search. See docs/guides/models.md."""

    addresses: Annotated[
        str,
        Meta(
            description="Comma-separated origins (http://127.0.0.1:8080) that functions may use as endpoints. They "
            "receive texts and provider API keys. Empty: providers are called only at their own address."
        ),
    ] = ""
    allowed: Annotated[
        str,
        Meta(
            description="Comma-separated hub names and directories from which local models may be loaded; * matches "
            "any text. Empty: all, but none on a server that listens beyond loopback or has access control. Built-in "
            "models and plug-ins are always allowed."
        ),
    ] = ""
    tokenizers: Annotated[
        str,
        Meta(
            description="Comma-separated origins (http://127.0.0.1:50051) that analyzers may use as the endpoint of "
            "the grpc tokenizer. They receive texts. Empty: none."
        ),
    ] = ""
    keys_file: Annotated[
        str,
        Meta(
            description="TOML file with the providers' API keys. Empty: keys come from environment variables such as "
            "MILVUS_OPENAI_API_KEY."
        ),
    ] = ""
    timeout_s: Annotated[
        float,
        Meta(
            gt=0.0,
            le=600.0,
            description="Timeout of a provider call, in seconds. Failed calls are retried for the same time.",
        ),
    ] = 30.0
    calls_max: Annotated[
        int,
        Meta(ge=1, le=256, description="Maximum concurrent calls to one provider, per process."),
    ] = 8
    plugin_processes_max: Annotated[
        int,
        Meta(
            ge=0,
            le=256,
            description="Maximum processes of each plug-in model. Each takes one call at a time, and holds a copy of "
            "the model. 0: one for each of the server's processes, while all plug-ins fit in a quarter of the memory "
            "budget.",
        ),
    ] = 0

    def allowance(self, environment: Mapping[str, str], *, is_shared: bool = False) -> ProviderPolicy:
        """Return the allowed endpoints and models, and the API keys. `is_shared`: the server has other users.

        Raises ValueError, whose message never contains a key.
        """
        keys = read_keys(self.keys_file) if self.keys_file else {}
        patterns = tuple(pattern.strip() for pattern in self.allowed.split(",") if pattern.strip())
        if not patterns and not is_shared:
            patterns = ("*",)
        return ProviderPolicy(parse_origins(self.addresses), keys, environment, patterns)


def read_keys(path: str) -> dict[str, dict[str, str]]:
    """Return the key file's tables by name. Raises ValueError if it is unreadable or invalid."""
    try:
        tables = msgspec.convert(tomllib.loads(Path(path).read_text(encoding="utf-8")), dict[str, dict[str, str]])
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from None
    except (ValueError, msgspec.ValidationError) as error:
        # Report only the error's type, so that no secret from the file can leak.
        raise ValueError(f"{path} is not a TOML file of string tables: {type(error).__name__}") from None
    for name, parts in tables.items():
        if unknown := sorted(parts.keys() - _KEY_PARTS):
            raise ValueError(f"{path}: [{name}] has {unknown[0]!r}; keys have {', '.join(sorted(_KEY_PARTS))}")
    return tables
