"""Parses the setting `storage.import_sources`."""

from __future__ import annotations

from elanus.app.config.object_store_urls import StoreUrlError, parse_locations, path_of, split_url
from elanus.app.config.settings import Settings, SettingsError
from elanus.base.platform import SYSTEM
from elanus.objects.import_sources import LOCAL, SourceConfig, is_url


def parse_import_sources(settings: Settings, scratch_directory: str = "") -> SourceConfig:
    """Return what a process's bulk imports may read. Raises SettingsError."""
    entries = [entry.strip() for entry in settings.storage.import_sources.split(",") if entry.strip()]
    try:
        parse_locations(",".join(filter(is_url, entries)))
    except StoreUrlError as error:
        raise SettingsError(f"the setting storage.import_sources is invalid: {error.message}") from error
    allowed = tuple(map(_as_url, entries))
    if LOCAL in allowed:
        raise SettingsError("the setting storage.import_sources is invalid: name a directory below the root")
    private = [_as_url(settings.cluster.cache)] if settings.cluster.cache else []
    own = _as_url(settings.cluster.store or settings.storage.data)
    if not settings.cluster.store and own.startswith(LOCAL):
        private.append(own)
        own += "/objects"
    return SourceConfig(allowed, own, private, scratch_directory)


def _as_url(location: str) -> str:
    """Return a URL or a directory as a URL without escapes or a final '/'."""
    if location.startswith(LOCAL):
        return LOCAL + path_of(split_url(location)).rstrip("/")
    return location.rstrip("/") if is_url(location) else LOCAL + SYSTEM.absolute_path(location).rstrip("/")
