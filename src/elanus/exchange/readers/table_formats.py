"""Refuses a local directory of which only a log knows the current files, with the code that loads its rows."""

from __future__ import annotations

import os
from itertools import islice
from pathlib import Path

from elanus.exchange.errors import UnreadableError
from elanus.rows.table_listing import LOG_DIRECTORIES, LOG_ENTRIES_MAX, SUCCESS, Log, LogRefusal, find_enclosing_log


def refuse_table_format(directory: Path, below: Path) -> None:
    """Raise UnreadableError if the directory has a log that concerns the one `below`, as far as it may be listed."""
    sizes = {SUCCESS: 0} if os.path.exists(directory / SUCCESS) else {}
    for name in LOG_DIRECTORIES:
        entries = (Path(parent, entry) for parent, inner, files in os.walk(directory / name) for entry in inner + files)
        for path in islice(entries, LOG_ENTRIES_MAX):
            sizes[path.relative_to(directory).as_posix()] = os.path.getsize(path) if os.path.isfile(path) else 0
    is_committed = os.path.exists(below / SUCCESS)
    if refusal := find_enclosing_log(sizes, below.as_posix(), is_committed=is_committed):
        raise UnreadableError(describe_refusal(directory, refusal))


def describe_refusal(root: Path, refusal: LogRefusal) -> str:
    """Return the cause and the way out, for a refusal whose paths start at `root`."""
    location = (root / refusal.directory).as_posix()
    if refusal.log is Log.DELTA:
        lines = ["from deltalake import DeltaTable", f"rows = DeltaTable({location!r}).to_pyarrow_dataset().scanner()"]
    elif refusal.log is Log.HUDI:
        lines = ["from hudi import HudiTable", f"rows = iter(HudiTable({location!r}).read())"]
    elif refusal.log is Log.ICEBERG:  # Only its catalog knows which metadata file is current.
        lines = [
            "from pyiceberg.catalog import load_catalog",
            'rows = load_catalog("CATALOG").load_table("NAMESPACE.TABLE").scan().to_arrow_batch_reader()',
        ]
    else:
        return refusal.describe(f"{root.as_posix()}/")
    code = "".join(f"\n    {line}" for line in [*lines, 'elanus.write(client, "COLLECTION", rows)'])
    return (
        f"{refusal.describe(f'{root.as_posix()}/')}. Or create the collection, and pass it the rows of the table's "
        f"own reader:{code}"
    )
