"""How `elanus import` created and filled a collection until release 0.7.0. See `exchange.tables.new_collection`."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from elanus.app.commands.terminal import TerminalReporter
from elanus.exchange.client import MilvusServer
from elanus.exchange.schema.proposal import Proposal
from elanus.exchange.tables.bulk_import import bulk_import_batches
from elanus.exchange.tables.new_collection import Guesses, create_proposed
from elanus.exchange.tables.supplied_fields import Support, probe_options
from elanus.exchange.writing import write_table
from elanus.wire.proto.own_options import KEEP_KEYS


def create_collection(client: Any, args: argparse.Namespace, proposal: Proposal) -> None:
    """Create the proposed collection."""
    create_proposed(client, proposal, Guesses(analyzer=not args.analyzer), TerminalReporter())


def fill(
    client: Any,
    proposal: Proposal,
    batches: Iterator[pa.RecordBatch],
    progress: Callable[[int], None],
    *,
    replace: bool,
    objects: str = "",
    options: Sequence[str] | None = None,
    **row_security: Any,
) -> int:
    """Write all batches and return the row count.

    `replace` upserts, which makes the import repeatable. Pass `objects`, the directory of a local server's object
    store, to load many new rows with a bulk import. `row_security` has those arguments of `write`. `options` are those
    of `SuppliedFields`. Without them, rows with automatic keys keep their keys if the server can replace such rows, and
    are inserted otherwise.
    """
    if objects:
        return bulk_import_batches(client, objects, proposal.collection, batches, progress)

    def counted() -> Iterator[pa.RecordBatch]:
        count = 0
        for batch in batches:
            yield batch
            count += batch.num_rows
            progress(count)

    if options is None:
        options = ()
        if replace and MilvusServer(client).describe(proposal.collection)[0].primary.auto_id:
            replace = probe_options(client, proposal.collection, [KEEP_KEYS], row_security) is Support.GRANTED
            options = (KEEP_KEYS,) if replace else ()
    return write_table(client, proposal.collection, counted(), row_security, upsert=replace, options=options).row_count
