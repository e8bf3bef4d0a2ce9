"""`elanus up`: a local cluster under a supervisor that starts, monitors, restarts and stops the role processes.

Each process is an `elanus run --supervised`. It exits whenever the supervisor does, because its standard input is a
pipe from the supervisor. A crashed process is restarted with exponential backoff. If one exits before ever serving
because of invalid settings or missing libraries, the whole cluster stops instead, since every restart, and every other
process, would fail the same way. A bundled etcd is supervised likewise.

Shutdown goes from callers to callees: proxies, coordinators, worker nodes, and finally etcd.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from elanus.app.config.settings import SettingsError
from elanus.app.exit_codes import ERROR_PREFIX, EXIT_WRONG_SETTINGS
from elanus.base.addresses import split_login
from elanus.base.errors import UnavailableError
from elanus.base.platform.interpreter import module_command
from elanus.base.process.parent_death import end_with_parent
from elanus.base.runtime.backoff import restart_delay_s
from elanus.meta.etcd_maintenance import check_version

STOP_S_MAX = 20.0
ETCD_READY_S_MAX = 30.0
ETCD_DIRECTORY = "etcd"
STOP_ORDER = (("proxy",), ("coordinator",), ("streaming", "query", "data"))
NO_ETCD = (
    "a cluster needs etcd for its metadata, and none is installed: apt-get install etcd-server, or put "
    "etcd 3.5.5 or later on the PATH, or point to a running one with --meta etcd://HOST:PORT/PREFIX"
)

PrintLine = Callable[[str], object]


@dataclass(frozen=True)
class Plan:
    """What to run: the node count per role, the shared stores, the local directory, and flags for every process.

    `port`: the first proxy's port, which the others follow; 0 picks free ones. `processes`: processes per proxy port.
    `sockets`: a directory for the other roles' Unix sockets; if None, they listen where the flags say.
    """

    counts: dict[str, int]
    meta: str
    store: str
    directory: Path
    port: int
    flags: tuple[str, ...] = ()
    processes: int = 1
    sockets: Path | None = None


class Child:
    """A child process that is restarted whenever it exits."""

    def __init__(self, role: str, name: str, command: Sequence[str], print_line: PrintLine) -> None:
        self.role = role
        self.name = name
        self.starts = 0
        self.command = command
        self._print_line = print_line
        self._process: asyncio.subprocess.Process | None = None
        self._stopping = asyncio.Event()
        self._served = False
        self._reason = ""

    async def keep(self) -> None:
        """Run and restart the process until `stop`. Raises SettingsError, with its message, if it can never serve."""
        pause_s = 0.0
        while not self._stopping.is_set():
            started_s = time.monotonic()
            self.starts += 1
            code = await self._run()
            if self._stopping.is_set():
                return
            reason = self._reason.strip() or f"ended with code {code}"
            if code == EXIT_WRONG_SETTINGS and not self._served:
                raise SettingsError(reason)
            pause_s = restart_delay_s(pause_s, time.monotonic() - started_s)
            self._print_line(f"{self.name}: {reason}; starting again in {pause_s:g} s\n")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), pause_s)

    async def _run(self) -> int:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*self.command, stdin=pipe, stdout=pipe, start_new_session=True)
        self._process = process
        self._reason = ""
        if self._stopping.is_set():
            send_signal(process, signal.SIGTERM)
        assert process.stdout is not None
        async for words in process.stdout:
            line = words.decode(errors="replace")
            if self._reason or line.startswith(ERROR_PREFIX):
                self._reason += line.removeprefix(ERROR_PREFIX)
            else:
                self._served = True
                self._print_line(f"{self.name}: {line}")
        return await process.wait()

    async def stop(self) -> None:
        """Send SIGTERM, then SIGKILL after `STOP_S_MAX`."""
        self._stopping.set()
        process = self._process
        if process is None or process.returncode is not None:
            return
        send_signal(process, signal.SIGTERM)
        try:
            await asyncio.wait_for(process.wait(), STOP_S_MAX)
        except TimeoutError:
            send_signal(process, signal.SIGKILL)
            await process.wait()


class OwnEtcd(Child):
    """A supervised etcd, whose output goes to a log file.

    On Linux it dies with this process. Elsewhere it outlives a killed supervisor and must be stopped manually.
    """

    def __init__(self, command: Sequence[str], log: Path, print_line: PrintLine) -> None:
        super().__init__("etcd", "etcd", command, print_line)
        self._log = log
        self._served = True

    async def _run(self) -> int:
        before = end_with_parent() if sys.platform == "linux" else None
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self.command, stdout=log, stderr=log, start_new_session=True, preexec_fn=before
            )
        if self._stopping.is_set():
            send_signal(self._process, signal.SIGTERM)
        return await self._process.wait()


def send_signal(process: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Send a signal to a child. `Process.send_signal` polls first, which can steal the exit code from a waiter."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process.pid, number)


def children(plan: Plan, print_line: PrintLine) -> list[Child]:
    """Return the plan's role processes, not yet started."""
    made = []
    for role, count in plan.counts.items():
        for number in range(1, count + 1):
            name = f"{role} {number}"
            command = module_command("elanus", "run", role, "--supervised")
            command += ["--meta", plan.meta, "--store", plan.store, "--metrics-port", "-1"]
            command += ["--cache", str(plan.directory / "cache" / f"{role}-{number}")]
            command += ["--set", "cluster.start_wait_s=0"]  # The supervisor reports a failed start, and repeats it.
            if role == "proxy":
                command += ["--port", str(plan.port + number - 1 if plan.port else 0)]
                command += ["--processes", str(plan.processes)]
            elif plan.sockets is not None:
                command += ["--set", f"cluster.unix_path={plan.sockets}/{role}-{number}"]
            made.append(Child(role, name, [*command, *plan.flags], print_line))
    return made


def holds_sockets(directory: Path) -> bool:
    """Create the directory and return whether it supports Unix sockets; some shared file systems do not."""
    directory.mkdir(mode=0o700, exist_ok=True)
    path = directory / "probe"
    path.unlink(missing_ok=True)
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.bind(str(path))
        path.unlink()
    except OSError:
        return False
    return True


async def supervise(plan: Plan, print_line: PrintLine) -> None:
    """Run the plan until SIGTERM or SIGINT. Raises SettingsError if a role's settings are unusable."""
    stop_requested = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop_requested.set)
    async with contextlib.AsyncExitStack() as stack:
        if not plan.meta:
            plan = await _with_etcd(plan, stack, print_line)
        plan.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (plan.directory / "cache").mkdir(exist_ok=True)
        if plan.sockets is not None and not holds_sockets(plan.sockets):
            plan = replace(plan, sockets=None)
        print_line(f"metadata on {split_login(plan.meta)[0]}, objects on {plan.store}\n")
        running = children(plan, print_line)
        keeping = [asyncio.create_task(child.keep()) for child in running]
        stop_wait = asyncio.create_task(stop_requested.wait())
        await asyncio.wait((stop_wait, *keeping), return_when=asyncio.FIRST_COMPLETED)
        stop_wait.cancel()
        for roles in STOP_ORDER:
            await asyncio.gather(*(child.stop() for child in running if child.role in roles))
        await asyncio.gather(*keeping)


# --- the supervised etcd --------------------------------------------------------------------------------------------
def find_etcd() -> str:
    """Find etcd on the PATH or next to this Python. Raises SettingsError with installation advice."""
    beside = Path(sys.executable).with_name("etcd")
    found = shutil.which("etcd") or (str(beside) if beside.exists() else "")
    if not found:
        raise SettingsError(NO_ETCD)
    return found


async def _with_etcd(plan: Plan, stack: contextlib.AsyncExitStack, print_line: PrintLine) -> Plan:
    """Start an etcd with its data in the plan's directory, to be stopped last. Raises UnsafeEtcdError."""
    program = find_etcd()
    check_version(await _version_of(program))
    plan.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory = plan.directory / ETCD_DIRECTORY
    directory.mkdir(exist_ok=True)
    client, peer = _free_ports(2)
    url, peer_url = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
    command = [program, "--data-dir", str(directory), "--listen-client-urls", url, "--advertise-client-urls", url]
    command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]
    command += ["--initial-cluster", f"default={peer_url}", "--force-new-cluster"]
    etcd = OwnEtcd(command, plan.directory / "etcd.log", print_line)
    keeping = asyncio.create_task(etcd.keep())

    async def end() -> None:
        await etcd.stop()
        await keeping

    stack.push_async_callback(end)
    await _wait_listening(client, etcd)
    return replace(plan, meta=f"etcd://127.0.0.1:{client}/elanus")


async def _version_of(program: str) -> str:
    """Return etcd's version, from the first line of `--version`: `etcd Version: 3.4.23`."""
    child = await asyncio.create_subprocess_exec(program, "--version", stdout=asyncio.subprocess.PIPE)
    output, _ = await child.communicate()
    return output.decode(errors="replace").partition("\n")[0].rpartition(" ")[2]


def _free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket()) for _ in range(count)]
        for probe in probes:
            probe.bind(("127.0.0.1", 0))
        return [probe.getsockname()[1] for probe in probes]


async def _wait_listening(port: int, etcd: OwnEtcd) -> None:
    end_s = time.monotonic() + ETCD_READY_S_MAX
    while time.monotonic() < end_s and etcd.starts < 2:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            await asyncio.sleep(0.05)
            continue
        writer.close()
        return
    raise UnavailableError("the etcd that was started does not answer; see etcd.log in the data directory")


def flag_words(flags: Iterable[tuple[str, str]]) -> tuple[str, ...]:
    """Flatten (flag, value) pairs into command-line arguments."""
    return tuple(word for flag, value in flags for word in (flag, value))
