"""The end of `elanus import`: flushes a collection and waits for its indexes, on any Milvus server."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from elanus.app.commands.terminal import write_error
from elanus.base.errors import ElanusError
from elanus.exchange.client import MilvusServer
from elanus.model.types import IndexStatus
from elanus.wire.proto.messages import messages

POLL_S: Final = 0.02
POLL_S_MAX: Final = 0.5
LINE_S: Final = 10.0
"""Without a terminal, the progress is printed as a line at this interval."""


def flush_and_index(client: Any, collection: str, *, waits: bool) -> None:
    """Flush the collection, which starts its index builds, and show their progress to the end if it `waits`.

    Raises ElanusError if a build fails. A flush that the server refuses is only reported, since the rows are durable.
    """
    import pymilvus

    try:
        client.flush(collection)
        for name in client.list_indexes(collection) if waits else ():
            _show_progress(f"Indexing {name}", partial(_indexed_rows, client, collection, name))
    except pymilvus.MilvusException as error:
        write_error(f"The rows are written, but may not be indexed yet: {error.message}\n")
    except KeyboardInterrupt:
        write_error("The rows are written, and indexing continues in the background.\n")
        raise


def _indexed_rows(client: Any, collection: str, name: str) -> tuple[int, int]:
    """Return the indexed rows and all rows. Raises ElanusError if the build has failed."""
    # pymilvus's `describe_index` leaves out the reason of a failure.
    request = messages().DescribeIndexRequest(collection_name=collection, index_name=name).SerializeToString()
    reply = messages().DescribeIndexResponse.FromString(MilvusServer(client).call("DescribeIndex", request))
    index = reply.index_descriptions[0]
    if index.state == IndexStatus.FAILED:
        raise ElanusError(f"the rows are written, but the index {name} failed: {index.index_state_fail_reason}")
    return max(0, index.total_rows - index.pending_index_rows), index.total_rows


def _show_progress(title: str, poll: Callable[[], tuple[int, int]]) -> None:
    """Poll until all rows are done."""
    from rich.console import Console
    from rich.progress import Progress

    console, pause_s, line_s = Console(stderr=True), POLL_S, time.monotonic() + LINE_S
    with Progress(console=console, transient=True, disable=not console.is_terminal) as bar:
        task, done = bar.add_task(title, total=None), 0
        while (rows := poll())[0] < rows[1]:
            done = max(done, rows[0])  # A build that has ended counts again only when it is committed.
            bar.update(task, completed=done, total=rows[1])
            if not console.is_terminal and time.monotonic() >= line_s:
                write_error(f"{title}: {done:,} of {rows[1]:,} rows\n")
                line_s = time.monotonic() + LINE_S
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)
