"""Opens object stores by URL, and compares WAL URLs.

    s3://BUCKET/PREFIX    az://CONTAINER/PREFIX    gs://BUCKET/PREFIX
    file:///absolute/directory                     for processes on one machine

Credentials and endpoints come from the usual environment variables: AWS_* for s3 (and its profiles, see `aws`),
AZURE_STORAGE_* for az, and GOOGLE_* for gs.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import SplitResult, unquote, urlsplit

from msgspec.structs import replace

from elanus.app.config import aws
from elanus.app.config.local_paths import is_bucket_url
from elanus.app.config.settings import SettingsError
from elanus.base.addresses import split_login
from elanus.base.errors import Action, ElanusError, StorageError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.objects import paths
from elanus.objects.conditional_put_check import probe
from elanus.objects.posix import PosixObjectStore, open_posix
from elanus.objects.remote import Location, open_remote
from elanus.objects.store import ObjectStore

_ENDPOINTS: Final = {
    "az": ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
    "gs": ("GOOGLE_BASE_URL",),
}
_PLAIN_HTTP: Final = {"client": {"allow_http": True}}
"""Plain HTTP needs an opt-in, which the endpoint's URL implies."""
_AZURE_KEYS: Final = ("AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_TOKEN")


class StoreUrlError(ElanusError):
    """An invalid store URL. Nothing was opened."""

    code = 1100
    action = Action.FIX_REQUEST


async def open_objects(
    runtime: Runtime,
    url: str,
    environment: Mapping[str, str],
    *,
    needs_deletes: bool = True,
) -> ObjectStore:
    """Open and probe the object store at a URL. Raises StoreUrlError, StorageError or UnsafeStoreError."""
    parts = split_url(url)
    store: ObjectStore
    if parts.scheme == "file":
        store = await open_posix(runtime, path_of(parts), shared=True)
    elif parts.scheme in ("s3", *_ENDPOINTS):
        store = await open_remote(runtime, await remote_location(runtime, url, environment))
    else:
        raise StoreUrlError(f"{url}: an object store is s3://, az://, gs:// or file://")
    await probe(store, paths.probe(runtime.random.token()), needs_deletes=needs_deletes)
    return store


async def open_location(runtime: Runtime, environment: Mapping[str, str], url: str, *, writes: bool) -> ObjectStore:
    """Like `open_objects`, for an external location. Unless `writes` is set, it is not probed and may be read-only."""
    if writes:
        return await open_objects(runtime, url, environment, needs_deletes=False)
    parts = split_url(url)
    if parts.scheme == "file":
        return PosixObjectStore(runtime, path_of(parts))
    return await open_remote(runtime, await remote_location(runtime, url, environment))


def parse_locations(text: str) -> tuple[str, ...]:
    """Parse comma-separated object store URLs. Raises StoreUrlError."""
    urls = tuple(url.strip() for url in text.split(",") if url.strip())
    for url in urls:
        parts = split_url(url)
        if parts.scheme == "file":
            path_of(parts)
        elif parts.scheme not in ("s3", *_ENDPOINTS) or not parts.netloc:
            raise StoreUrlError(f"{url}: an object store is s3://, az://, gs:// or file://")
    return urls


def same_log(one: str, other: str) -> bool:
    """Return whether two URLs may refer to the same WAL, ignoring host names and TLS."""

    def name(url: str) -> tuple[str, str]:
        parts = split_url(url)
        return parts.scheme.partition("+")[0], parts.path.strip("/")

    return name(one) == name(other)


async def remote_location(runtime: Runtime, url: str, environment: Mapping[str, str]) -> Location:
    """Resolve a remote object store's URL to its bucket and options. Raises StoreUrlError or SettingsError."""
    parts = split_url(url)
    if parts.scheme not in ("s3", *_ENDPOINTS):
        raise StoreUrlError(f"{split_login(url)[0]}: an object store is s3://, az://, gs:// or file://")
    if not parts.netloc or " " in parts.netloc:
        raise StoreUrlError(f"{parts.geturl()}: {parts.scheme}://BUCKET/PREFIX")
    location = Location(scheme=parts.scheme, bucket=parts.netloc, prefix=parts.path.strip("/"))
    if parts.scheme == "s3":
        return await _locate_on_s3(runtime, location, environment)
    source = next((name for name in _ENDPOINTS[parts.scheme] if environment.get(name)), "")
    endpoint = environment.get(source, "")
    aws.check_endpoint(source, endpoint)
    if parts.scheme == "az":
        for name in _AZURE_KEYS:
            aws.check_key(name, environment.get(name, ""))
    return replace(location, options=_PLAIN_HTTP) if endpoint.startswith("http://") else location


async def _locate_on_s3(runtime: Runtime, location: Location, environment: Mapping[str, str]) -> Location:
    files = await _read_profiles(runtime, environment)
    options: dict[str, Any] = aws.s3_options(environment, *files)
    if options.get("endpoint", "").startswith("http://"):
        options |= _PLAIN_HTTP
    elif path := aws.find_ca_bundle(environment, *files):
        authorities = await _text(runtime, path)
        if "-----BEGIN CERTIFICATE-----" not in authorities:
            raise SettingsError(
                f"AWS_CA_BUNDLE (or the profile's ca_bundle) = {path} is not a PEM file of certificates"
            )
        options["client"] = {"root_certificate": authorities}
    read_keys = partial(_read_keys, runtime, environment) if "access_key_id" in options else None
    return replace(location, options=options, read_credentials=read_keys)


async def _read_profiles(runtime: Runtime, environment: Mapping[str, str]) -> list[str]:
    return [await _text(runtime, path) for path in aws.profile_files(environment)]


async def _read_keys(runtime: Runtime, environment: Mapping[str, str]) -> Mapping[str, str]:
    try:
        return aws.read_keys(environment, *await _read_profiles(runtime, environment))
    except OSError, StorageError:  # The file is being replaced. The keys in use stay until the next read.
        return {}


async def _text(runtime: Runtime, path: str) -> str:
    """Return a file's text, or an empty string if the path is no file, as in the AWS SDKs."""
    if not await runtime.compute.run_io(os.path.isfile, path):
        return ""
    return (await runtime.compute.run_io(runtime.files.read, path)).decode(errors="replace")


def split_url(url: str) -> SplitResult:
    """Split a URL. Raises StoreUrlError if it is malformed, or is that of a bucket and has a password."""
    address, login = split_login(url)
    if ":" in login and is_bucket_url(url):
        raise StoreUrlError(f"{address}: a bucket's URL takes no credentials; set them in the environment")
    try:
        return urlsplit(url)
    except ValueError as error:
        reason = "it is malformed; percent-encode its credentials" if login else error
        raise StoreUrlError(f"{address}: {reason}") from None


def path_of(parts: SplitResult) -> str:
    """Return the absolute path of a URL without a host. Raises StoreUrlError otherwise."""
    path = unquote(parts.path)
    if parts.netloc or not path.strip("/"):
        raise StoreUrlError(f"{parts.geturl()}: {parts.scheme}:///ABSOLUTE/PATH")
    return SYSTEM.absolute_path(path)
