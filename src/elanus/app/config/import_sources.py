"""Parses the setting `storage.import_sources`, and opens its sources."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl

from elanus.app.config import aws
from elanus.app.config.object_store_urls import StoreUrlError, open_location, parse_locations, path_of, split_url
from elanus.app.config.settings import Settings, SettingsError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.import_sources import LOCAL, SourceConfig, is_url
from elanus.objects.store import ObjectStore

_VARIABLES: Final = {"region": "AWS_REGION", "endpoint": aws.ENDPOINT_VARIABLES[0]}
"""The options of a source, and the environment variable that each overrides."""


def parse_import_sources(settings: Settings, scratch_directory: str = "") -> SourceConfig:
    """Return what a process's bulk imports may read. Raises SettingsError."""
    entries = [entry.strip() for entry in settings.storage.import_sources.split(",") if entry.strip()]
    try:
        parse_locations(",".join(filter(is_url, entries)))
    except StoreUrlError as error:
        raise SettingsError(f"the setting storage.import_sources is invalid: {error.message}") from error
    queries = dict(map(_split_query, entries))
    allowed = tuple(queries)
    if LOCAL in allowed:
        raise SettingsError("the setting storage.import_sources is invalid: name a directory below the root")
    private = [_as_url(settings.cluster.cache)] if settings.cluster.cache else []
    own = _as_url(settings.cluster.store or settings.storage.data)
    if not settings.cluster.store and own.startswith(LOCAL):
        private.append(own)
        own += "/objects"
    return SourceConfig(allowed, own, private, scratch_directory, queries)


async def open_import_source(
    runtime: Runtime, environment: Mapping[str, str], url: str, *, writes: bool
) -> ObjectStore:
    """Like `open_location`. The region and endpoint in the URL's query replace those of the environment."""
    location, _, query = url.partition("?")
    own = {_VARIABLES[name]: value for name, value in parse_qsl(query)}
    if _VARIABLES["endpoint"] in own:
        own["AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"] = "false"
    return await open_location(runtime, {**environment, **own}, location, writes=writes)


def _split_query(entry: str) -> tuple[str, str]:
    """Return an entry's URL and its query. Raises SettingsError."""
    if not is_url(entry) or entry.startswith(LOCAL):
        return _as_url(entry), ""
    location, _, query = entry.partition("?")
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name not in _VARIABLES or not value or not location.startswith("s3://"):
            raise SettingsError(
                f"the setting storage.import_sources is invalid: {location} cannot take {name}; only an S3 source has "
                "options, as in s3://BUCKET/PREFIX?region=REGION&endpoint=URL"
            )
        source = f"the {name} of {location} in storage.import_sources"
        if name == "endpoint":
            aws.check_endpoint(source, value)
        elif not re.fullmatch(r"[\w.-]+", value, re.ASCII):
            raise SettingsError(f"{source} is not a region, such as eu-west-1")
    return _as_url(location), query


def _as_url(location: str) -> str:
    """Return a URL or a directory as a URL without escapes or a final '/'."""
    if location.startswith(LOCAL):
        return LOCAL + path_of(split_url(location)).rstrip("/")
    return location.rstrip("/") if is_url(location) else LOCAL + SYSTEM.absolute_path(location).rstrip("/")
