"""Elanus: the Milvus architecture as a Python package.

`elanus.connect("./demo.db")` gives a `pymilvus.MilvusClient` of a folder, `elanus.address("./demo.db")` a URI of it for
libraries that make their own client; `elanus serve` runs a server. `elanus.write` and `elanus.read` move tables of
pandas, Polars or Arrow to any Milvus server and back.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from elanus.app.embedded import address, connect
from elanus.base import compat

if TYPE_CHECKING:
    from elanus.exchange import read, write

__version__ = "0.1.0"
__all__ = ["__version__", "address", "connect", "read", "write"]

compat.install()


def __getattr__(name: str) -> object:
    """What loads Arrow comes when it is asked for: `import elanus` stays quick."""
    if name in ("read", "write"):
        return getattr(import_module("elanus.exchange"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
