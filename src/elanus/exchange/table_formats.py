"""Recognizes Delta Lake, Iceberg and Hudi tables, whose data files also hold deleted and replaced rows."""

from __future__ import annotations

from pathlib import Path

from elanus.exchange.delimited import UnreadableError


def refuse_table_format(directory: Path) -> None:
    """Raise UnreadableError, with the code that loads its current rows, if the directory is such a table."""
    location = directory.as_posix()
    if (directory / "_delta_log").is_dir():
        name = "a Delta Lake"
        lines = ["from deltalake import DeltaTable", f"rows = DeltaTable({location!r}).to_pyarrow_dataset().scanner()"]
    elif (directory / ".hoodie").is_dir():
        name = "a Hudi"
        lines = ["from hudi import HudiTable", f"rows = iter(HudiTable({location!r}).read())"]
    elif any(directory.glob("metadata/*.metadata.json*")):
        name = "an Iceberg"  # Only its catalog knows which metadata file is current.
        lines = [
            "from pyiceberg.catalog import load_catalog",
            'rows = load_catalog("CATALOG").load_table("NAMESPACE.TABLE").scan().to_arrow_batch_reader()',
        ]
    else:
        return
    code = "".join(f"\n    {line}" for line in [*lines, 'elanus.write(client, "COLLECTION", rows)'])
    raise UnreadableError(
        f"{directory} is {name} table, whose files also hold deleted and replaced rows. Create the collection, and "
        f"pass it the rows of the table's own reader:{code}"
    )
