"""Serves the console's static files below `/ui/`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from hashlib import blake2b
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import Final, Literal

import msgspec

from elanus.http.application import HttpResponse
from elanus.http.headers import Headers

PREFIX: Final = "/ui/"
POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The Content Security Policy. With Trusted Types and no policy, the browser refuses to parse any string as markup."""
_HEADERS: Final[Headers] = (
    (b"content-security-policy", POLICY),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"cache-control", b"no-cache"),
)
_CONTENT_TYPES: Final = {
    "html": b"text/html; charset=utf-8",
    "js": b"text/javascript; charset=utf-8",
    "css": b"text/css; charset=utf-8",
    "json": b"application/json",
    "svg": b"image/svg+xml",
}


class PageConfig(msgspec.Struct, frozen=True):
    """What the page must know before it signs in. Anybody can read it."""

    version: str
    login: Literal["none", "password", "token"]


def is_page(path: str) -> bool:
    """Return whether `respond` handles a GET of this path."""
    return path in ("/", "/ui") or path.startswith(PREFIX)


def respond(path: str, headers: Mapping[bytes, bytes], config: PageConfig) -> HttpResponse:
    """Respond to a GET. The first call reads the files from disk."""
    if not path.startswith(PREFIX):
        return HttpResponse(302, ((b"location", b"ui/"),))  # Relative, to keep a reverse proxy's prefix.
    name = path.removeprefix(PREFIX) or "index.html"
    content = msgspec.json.encode(config) if name == "config.json" else _contents().get(name)
    if content is None:
        return HttpResponse(404, ((b"content-type", b"text/plain"),), b"404 page not found")
    tag = b'"%s"' % blake2b(content, digest_size=8).hexdigest().encode()
    shared = (*_HEADERS, (b"etag", tag), (b"content-type", _CONTENT_TYPES[name.rpartition(".")[2]]))
    return HttpResponse(304, shared) if headers.get(b"if-none-match") == tag else HttpResponse(200, shared, content)


@cache
def _contents() -> dict[str, bytes]:
    """Return all files by name. Requests select from these, so no path of theirs reaches the file system."""
    return dict(_walk(files("elanus").joinpath("console", "static"), ""))


def _walk(directory: Traversable, prefix: str) -> Iterator[tuple[str, bytes]]:
    for entry in directory.iterdir():
        if entry.is_dir():
            yield from _walk(entry, f"{prefix}{entry.name}/")
        elif entry.name.rpartition(".")[2] in _CONTENT_TYPES:
            yield prefix + entry.name, entry.read_bytes()
