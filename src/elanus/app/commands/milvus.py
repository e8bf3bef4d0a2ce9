"""Prepares `elanus milvus run standalone`, with which the image takes the place of Milvus's."""

from __future__ import annotations

import argparse
import os
from typing import Final

from elanus.app.commands import flags
from elanus.app.commands.serve_args import MILVUS_DEFAULTS
from elanus.app.commands.terminal import write_error
from elanus.app.config.milvus_settings import translate
from elanus.app.config.settings import Settings, SettingsError
from elanus.app.server.data_directory import META_NAME

_DEFAULTS: Final = {f"ELANUS_{name.replace('.', '_').upper()}": value for name, value in MILVUS_DEFAULTS.items()}
_MILVUS_ENTRIES: Final = ("rdb_data", "rdb_data_meta_kv", "etcd", "etcd.data", "data", "nats", "woodpecker", "wp")


def load_settings(args: argparse.Namespace) -> Settings:
    """Return the settings that correspond to Milvus's. Raises SettingsError."""
    milvus = translate(os.environ)
    os.environ.update({**_DEFAULTS, **os.environ, **milvus.variables})
    chosen = flags.load(args)
    directory = chosen.storage.data
    has_milvus_files = any(os.path.exists(f"{directory}/{name}") for name in _MILVUS_ENTRIES)
    if has_milvus_files and not os.path.exists(f"{directory}/{META_NAME}"):
        raise SettingsError(
            f"{directory} holds the files of Milvus, which Elanus cannot read. Give Elanus an empty volume, keep "
            "Milvus running, and copy its data: elanus import http://MILVUS:19530 --to http://ELANUS:19530"
        )
    if os.path.isdir(directory) and not chosen.storage.read_only and not os.access(directory, os.W_OK | os.X_OK):
        raise SettingsError(
            f"this user cannot write to {directory}. On the host, run `chown 10001 DIRECTORY` on the volume, or add "
            'this line to the service: user: "0"'
        )
    if milvus.unused:
        write_error(f"Elanus does not use these settings of Milvus: {', '.join(sorted(milvus.unused))}\n")
    return chosen
