"""Starts the server of `elanus serve` on a directory, bound to its files (`bound_files`)."""

from __future__ import annotations

from typing import Final, NoReturn

from elanus.app.config.settings import Settings
from elanus.app.exit_codes import EXIT_FAILED
from elanus.app.prefork.primary import ReadWorkerConfig
from elanus.app.server.bound_files import StoreBinding, describe_replacement
from elanus.app.server.serve import exit_with_error
from elanus.app.server.standalone import Standalone
from elanus.base.platform import SYSTEM
from elanus.base.runtime.periodic import Loop, LoopSchedule

CHECK_S: Final = 2.0
"""How often a server that gets no writes compares its files, so that it does not go on serving a store that is gone."""


async def start_bound(settings: Settings, worker_config: ReadWorkerConfig | None = None) -> Standalone:
    """Like `Standalone.start`, but end this process once the files of a writable store are replaced."""
    if settings.storage.read_only:
        return await Standalone.start(settings, worker_config)
    binding = StoreBinding(SYSTEM.absolute_path(settings.storage.data), _exit_replaced)
    server = await Standalone.start(settings, worker_config, binding=binding)

    async def check() -> None:
        binding.check()

    Loop(server.runtime, "bound files", check, LoopSchedule(CHECK_S)).start()
    return server


def _exit_replaced(path: str) -> NoReturn:
    exit_with_error(f"{describe_replacement(path)}: check the directory, and start again", EXIT_FAILED)
