"""The in-memory network meets the transport contract."""

from __future__ import annotations

import asyncio

import pytest

from elanus.base.errors import ReplyLostError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import LoopTasks
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.transport import CASES, Case, Desk, Postman, raised
from elanus.testing.fakes.network import MemoryTransport, Network
from elanus.testing.fakes.virtual_time import Failures, run


class _Members:
    """Members that each have their own task scope."""

    def __init__(self, codec: bool) -> None:
        self.network = Network()
        self._codec = codec
        self.tasks: list[LoopTasks] = []

    def join(self) -> MemoryTransport:
        self.tasks.append(LoopTasks(Failures()))
        return self.network.transport(self.tasks[-1], f"member {len(self.tasks)}", codec=self._codec)


@pytest.mark.parametrize("codec", [False, True], ids=["direct", "codec"])
@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_conforms(case: Case, codec: bool) -> None:
    async def main(_runtime: Runtime) -> None:
        await case(_Members(codec))

    run(main)


@pytest.mark.parametrize("fault", ["killed", "cut"])
def test_crash_or_partition_gives_unknown_outcome(fault: str) -> None:
    async def main(runtime: Runtime) -> None:
        members = _Members(codec=True)
        callee, server, client = Desk(), members.join(), members.join()
        postman = client.connect(await server.serve({Postman: callee}), Postman)
        calling = asyncio.ensure_future(raised(postman.wait(5)))
        await runtime.clock.sleep(1)
        if fault == "killed":
            await members.tasks[0].cancel_all()
        else:
            members.network.cut("member 1", "member 2")
        assert isinstance(await calling, ReplyLostError)
        if fault == "cut":
            assert isinstance(await raised(postman.wait(5)), UnavailableError)
            members.network.mend("member 1", "member 2")
            assert await postman.add(1) == 2

    run(main)
