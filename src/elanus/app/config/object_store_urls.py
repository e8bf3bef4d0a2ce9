"""Object stores by URL, and which URLs name one log.

    s3://BUCKET/PREFIX    az://CONTAINER/PREFIX    gs://BUCKET/PREFIX
    file:///absolute/folder                        processes of one machine

Credentials and endpoints come from the usual environment variables: AWS_* for s3 (and its profiles, see `app.aws`),
AZURE_STORAGE_* for az, GOOGLE_* for gs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import SplitResult, unquote, urlsplit

from elanus.app.config import aws
from elanus.base.errors import Action, ElanusError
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


class StoreUrlError(ElanusError):
    """A URL that names no store. Nothing was opened."""

    code = 1100
    action = Action.FIX_REQUEST


async def open_objects(runtime: Runtime, url: str, environment: Mapping[str, str]) -> ObjectStore:
    """The object store behind a URL, probed. StoreUrlError, StorageError, UnsafeStoreError."""
    parts = split_url(url)
    store: ObjectStore
    if parts.scheme == "file":
        store = await open_posix(runtime, path_of(parts), shared=True)
    elif parts.scheme in ("s3", *_ENDPOINTS):
        store = await open_remote(runtime, await remote_location(runtime, url, environment))
    else:
        raise StoreUrlError(f"{url}: an object store is s3://, az://, gs:// or file://")
    await probe(store, paths.probe(runtime.random.token()))
    return store


async def open_place(runtime: Runtime, environment: Mapping[str, str], url: str, *, writes: bool) -> ObjectStore:
    """The same for a place that others use, too. One that is only read is not probed, and need not be writable."""
    if writes:
        return await open_objects(runtime, url, environment)
    parts = split_url(url)
    if parts.scheme == "file":
        return PosixObjectStore(runtime, path_of(parts))
    return await open_remote(runtime, await remote_location(runtime, url, environment))


def parse_places(text: str) -> tuple[str, ...]:
    """URLs of object stores with commas between them. StoreUrlError."""
    urls = tuple(url.strip() for url in text.split(",") if url.strip())
    for url in urls:
        parts = split_url(url)
        if parts.scheme == "file":
            path_of(parts)
        elif parts.scheme not in ("s3", *_ENDPOINTS) or not parts.netloc:
            raise StoreUrlError(f"{url}: an object store is s3://, az://, gs:// or file://")
    return urls


def same_log(one: str, other: str) -> bool:
    """Whether two URLs may name one log: hosts may have got other names, and TLS may have come."""

    def name(url: str) -> tuple[str, str]:
        parts = split_url(url)
        return parts.scheme.partition("+")[0], parts.path.strip("/")

    return name(one) == name(other)


async def remote_location(runtime: Runtime, url: str, environment: Mapping[str, str]) -> Location:
    """What is behind a URL of a remote object store, and how it is reached. StoreUrlError, SettingsError."""
    parts = split_url(url)
    if not parts.netloc:
        raise StoreUrlError(f"{parts.geturl()}: {parts.scheme}://BUCKET/PREFIX")
    options: dict[str, Any] = {}
    if parts.scheme == "s3":
        files = [await _text(runtime, path) for path in aws.profile_files(environment)]
        options |= aws.s3_options(environment, *files)
        endpoint = options.get("endpoint", "")
    else:
        endpoint = next((environment[name] for name in _ENDPOINTS[parts.scheme] if environment.get(name)), "")
    if endpoint.startswith("http://"):  # has to be allowed; whoever names one wants it
        options["client"] = {"allow_http": True}
    return Location(scheme=parts.scheme, bucket=parts.netloc, prefix=parts.path.strip("/"), options=options)


async def _text(runtime: Runtime, path: str) -> str:
    """What a file says; nothing where there is none."""
    if not await runtime.compute.run_io(runtime.files.exists, path):
        return ""
    return (await runtime.compute.run_io(runtime.files.read, path)).decode(errors="replace")


def split_url(url: str) -> SplitResult:
    """Its parts. StoreUrlError."""
    try:
        return urlsplit(url)
    except ValueError as error:
        raise StoreUrlError(f"{url}: {error}") from None


def path_of(parts: SplitResult) -> str:
    """The absolute path that a URL without a host names. StoreUrlError."""
    path = unquote(parts.path)
    if parts.netloc or not path.strip("/"):
        raise StoreUrlError(f"{parts.geturl()}: {parts.scheme}:///ABSOLUTE/PATH")
    return path
