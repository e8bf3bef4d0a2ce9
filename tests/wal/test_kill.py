"""A real process on the real disk is killed, and all its acknowledged appends survive."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN, Position
from elanus.testing.conformance.wal import PCHANNEL, confirmed, everything
from elanus.wal.local.log import FileLog

WRITER = """
import asyncio, os, sys
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN
from elanus.testing.conformance.wal import PCHANNEL, confirmed
from elanus.wal.local.log import FileLog

async def main(folder, term):
    runtime = real_runtime(lambda name, error: os._exit(9))
    writer = await FileLog(runtime, folder, file_bytes_max=20_000).open(PCHANNEL, term, ORIGIN, confirmed)

    async def one():
        number = 0
        while True:
            position = await writer.append([b"%d" % number * 50, b"x" * (number % 700)])
            os.write(1, b"%d %d %d\\n" % (position.term, position.sequence, number))
            number += 1

    await asyncio.gather(*(one() for _ in range(5)))

asyncio.run(main(sys.argv[1], int(sys.argv[2])))
"""


@pytest.mark.slow
def test_acknowledged_appends_survive_kill(tmp_path: Path) -> None:
    promised: dict[Position, bytes] = {}
    for term in (1, 2):
        process = subprocess.Popen([sys.executable, "-c", WRITER, str(tmp_path), str(term)], stdout=subprocess.PIPE)
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(300)]
        process.kill()
        lines += process.stdout.readlines()
        process.wait()
        process.stdout.close()
        for line in lines:
            if line.endswith(b"\n"):
                of_term, sequence, number = map(int, line.split())
                promised[Position(of_term, sequence)] = b"%d" % number * 50

    async def main() -> None:
        runtime = real_runtime(lambda name, error: None)
        log = FileLog(runtime, str(tmp_path))
        await log.open(PCHANNEL, 3, ORIGIN, confirmed)
        found = dict(await everything(log))
        runtime.close()
        assert len(promised) >= 600
        assert {position: found.get(position) for position in promised} == promised
        for position in found:
            assert position._replace(offset=1 - position.offset) in found

    asyncio.run(main())
