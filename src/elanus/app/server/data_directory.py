"""The folder of a store: whose it is, and the right to write there.

milvus-lite takes the same names for its stores (`./notes.db`). Opened as an empty store of the other kind, such a store
would look lost to its owner, so Elanus refuses those of milvus-lite.
"""

from __future__ import annotations

import os
from typing import Final

from elanus.base.errors import StorageError
from elanus.base.process.directory_lock import FolderLock

META_NAME: Final = "meta.db"
"""The catalog: what makes a folder one of ours."""
_LITE_FOLDER: Final = "collections"
_SQLITE_MAGIC: Final = b"SQLite format 3\0"


def take_folder(folder: str) -> FolderLock:
    """Lock the folder of a store, which is made if missing. InUseError; StorageError as `check_folder` says."""
    check_folder(folder)
    return FolderLock.acquire(folder, make=True)


def is_of_milvus_lite(path: str) -> bool:
    """Whether a store of that package lies there, of one of its two kinds."""
    if os.path.isfile(path):
        with open(path, "rb") as file:
            return file.read(len(_SQLITE_MAGIC)) == _SQLITE_MAGIC
    return os.path.isdir(f"{path}/{_LITE_FOLDER}") and not os.path.exists(f"{path}/{META_NAME}")


def check_folder(folder: str) -> None:
    """StorageError, with whose it is and what to do, unless `folder` can be a store of Elanus or become one."""
    if os.path.isfile(folder):
        is_sqlite = is_of_milvus_lite(folder)
        whose = "an SQLite file, as milvus-lite 2 leaves" if is_sqlite else "a file"
        advice = _advice("pymilvus and 'milvus-lite<3'") if is_sqlite else "Choose a name that is not taken."
        raise StorageError(f"{folder} is {whose}, and Elanus keeps a store in a folder. {advice}")
    if is_of_milvus_lite(folder):
        advice = _advice("pymilvus and 'milvus-lite>=3'")
        raise StorageError(f"{folder} is a store of milvus-lite, which Elanus cannot read. {advice}")


def _advice(packages: str) -> str:
    return (
        f"Its data is whole, and {packages} open it. Choose another name here; 'elanus import' moves the data, where"
        " these packages are installed."
    )
