"""The settings of models, and what they come to."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from elanus.app.config.sections import Section
from elanus.base.addresses import parse_origins
from elanus.functions.providers.allowlist import Allowance

_KEY_PARTS: Final = frozenset(("apikey", "resource_name", "access_key_id", "secret_access_key", "credential_json"))


class ModelSettings(Section, frozen=True, kw_only=True):
    """Models that embed texts and rerank hits, asked by functions of a schema or a search. See docs/models.md."""

    addresses: Annotated[
        str,
        Meta(
            description="Servers that functions may name, by origin (http://127.0.0.1:8080), several with commas. They "
            "are sent texts, and keys of providers. Empty: none; providers are asked at their own address alone."
        ),
    ] = ""
    tokenizers: Annotated[
        str,
        Meta(
            description="Servers that analyzers may name as the endpoint of the tokenizer grpc, by origin "
            "(http://127.0.0.1:50051), several with commas. They are sent texts. Empty: none."
        ),
    ] = ""
    keys_file: Annotated[
        str,
        Meta(
            description="TOML file of the keys of providers. Empty: they come from environment variables such as "
            "MILVUS_OPENAI_API_KEY."
        ),
    ] = ""
    timeout_s: Annotated[
        float,
        Meta(
            gt=0.0,
            le=600.0,
            description="Longest wait for a provider's answer, in seconds; a call is repeated as long.",
        ),
    ] = 30.0
    calls_max: Annotated[
        int,
        Meta(ge=1, le=256, description="Calls of one provider that a process has under way at once."),
    ] = 8

    def allowance(self, environment: Mapping[str, str]) -> Allowance:
        """What functions may name and which keys there are. ValueError says what is wrong, and shows no key."""
        keys = read_keys(self.keys_file) if self.keys_file else {}
        return Allowance(parse_origins(self.addresses), keys, environment)


def read_keys(path: str) -> dict[str, dict[str, str]]:
    """The tables of the file, by name. ValueError."""
    try:
        tables = msgspec.convert(tomllib.loads(Path(path).read_text(encoding="utf-8")), dict[str, dict[str, str]])
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from None
    except (ValueError, msgspec.ValidationError) as error:
        # A syntax error names a place; neither that nor a type holds what stands there.
        raise ValueError(f"{path} is no TOML of tables of texts: {type(error).__name__}") from None
    for name, parts in tables.items():
        if unknown := sorted(parts.keys() - _KEY_PARTS):
            raise ValueError(f"{path}: [{name}] has {unknown[0]!r}; keys have {', '.join(sorted(_KEY_PARTS))}")
    return tables
