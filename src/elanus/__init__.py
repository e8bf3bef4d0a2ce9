"""Elanus: the Milvus architecture as a Python package.

`elanus.connect("./demo.db")` returns a `pymilvus.MilvusClient` for a local directory or a server's URL, and
`elanus.connect_async` an `AsyncMilvusClient`. `elanus.address("./demo.db")` returns a directory's URI for libraries
that create their own client, and `elanus.stop` ends the process that serves it. `elanus serve` runs a server.
`elanus.write` and `elanus.read` transfer pandas, Polars or Arrow tables to and from any Milvus server, and
`elanus.splits` divides a read among workers.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from elanus.app.embedded import address, connect, connect_async, stop
from elanus.base import compat
from elanus.base.errors import ElanusError, InUseError, StorageError, UnavailableError

if TYPE_CHECKING:
    from elanus.client.async_client import AsyncElanusClient
    from elanus.client.sync_client import ElanusClient
    from elanus.exchange import read, splits, write

__version__ = "0.7.0"
__all__ = [
    "AsyncElanusClient",
    "ElanusClient",
    "ElanusError",
    "InUseError",
    "StorageError",
    "UnavailableError",
    "__version__",
    "address",
    "connect",
    "connect_async",
    "read",
    "splits",
    "stop",
    "write",
]
_LAZY_NAMES = {
    "read": "elanus.exchange",
    "splits": "elanus.exchange",
    "write": "elanus.exchange",
    "ElanusClient": "elanus.client.sync_client",
    "AsyncElanusClient": "elanus.client.async_client",
}

compat.install()


def __getattr__(name: str) -> object:
    """Import the names that load Arrow or pymilvus on first use, since `import elanus` should stay fast."""
    if name in _LAZY_NAMES:
        return getattr(import_module(_LAZY_NAMES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
