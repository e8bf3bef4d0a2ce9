"""The `elanus` command, in which a join's build waits for as long as the file that `VARIABLE` names exists."""

import asyncio
import os
import sys
from typing import Any
from unittest import mock

from elanus.app.cli import main
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask

VARIABLE = "TEST_JOIN_GATE"
_build = DataNode._index_vectors


async def _build_once_released(node: DataNode, task: BuildTask, *arguments: Any) -> Any:
    while task.is_join and os.path.exists(os.environ[VARIABLE]):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)
    return await _build(node, task, *arguments)


if __name__ == "__main__":
    with mock.patch.object(DataNode, "_index_vectors", _build_once_released):
        sys.exit(main())
