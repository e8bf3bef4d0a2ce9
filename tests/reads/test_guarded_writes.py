"""A write that depends on a read succeeds whichever process served the read."""

import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

import elanus
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def test_update_on_a_read_worker_after_a_flush_beyond_the_last_record(serve: Callable[..., LocalServer]) -> None:
    with closing(elanus.connect(serve("--processes", "2").uri)) as client:
        client.create_collection("notes", dimension=2, properties={"history.seconds": "600"})
        client.insert("notes", [{"id": 1, "vector": [1, 2]}])

        def serves_all_segments() -> bool:
            loaded_ids = {segment.segment_id for segment in client.list_loaded_segments("notes")}
            return loaded_ids >= {segment.segment_id for segment in client.list_persistent_segments("notes")}

        for turn in range(10):  # Each update has a new connection, which either process may accept.
            time.sleep(0.05)  # So that `as_of` is later than the last write.
            # A read at a later time advances the owner's timestamp without a WAL record.
            client.undelete("notes", "id == 2", as_of=datetime.now(UTC) - timedelta(seconds=0.01))
            client.flush("notes")
            wait_until(serves_all_segments)
            assert client.update("notes", "id == 1", {"turn": turn}) == {"matched": 1, "written": 1}
