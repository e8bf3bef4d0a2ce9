"""JIT kernels: loops that numba compiles on first use, each with a NumPy fallback.

A kernel is a plain function over arrays and scalars, decorated with `kernel(reference)`. Helpers that only kernels call
are decorated with `part`. Nothing is compiled, and numba is not imported, until a kernel is first called. Compiled code
releases the GIL and is cached in `cache_directory`.

Compiling takes seconds per kernel and holds the GIL, so it runs once, in a subprocess that writes to the cache. This
process, and any other installation with the same kernel, then loads the result in tens of milliseconds. Searches call a
kernel through `soon` or `now` and use the fallback until it is ready; index builds call it directly and wait. If no
directory is writable, or numba or the subprocess fails, the fallback stays. `base.native` shares the cache and the
subprocess.
"""

from __future__ import annotations

import os
import pickle
import sys
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from subprocess import PIPE
from types import FunctionType
from typing import Any, Final, NamedTuple

from elanus.base.errors import UnavailableError
from elanus.base.platform import SYSTEM
from elanus.base.process.private_directory import private_cache_directory, private_temporary_directory
from elanus.base.runtime.thread_pools import BACKGROUND_NICENESS

CACHE_DIRECTORY: Final = "kernels"
FAST_MATH: Final = frozenset({"nsz", "nnan", "ninf", "reassoc", "contract", "arcp"})
"""numba fast-math flags: sums may be reordered and NaN is assumed absent. Inputs are validated as finite on arrival."""
ERROR_CHARACTERS_MAX: Final = 1000

_COMPILER: Final = "from elanus.base.jit import compile_for_others; compile_for_others()"


class CompileListener:
    """Holds the callbacks that report on compilations. The composition root sets them."""

    notify: Callable[[str], None] = staticmethod(lambda name: None)
    """Receives a kernel's name when its compilation starts."""
    fail: Callable[[str, str], None] = staticmethod(lambda name, reason: None)
    """Receives the name of a kernel that this process has to do without, and the reason."""
    loaded: Callable[[], None] = staticmethod(lambda: None)
    """Is called after a compiled kernel has been loaded."""


@cache
def is_compiled() -> bool:
    """Return whether numba is installed, so that kernels run compiled in this process."""
    return find_spec("numba") is not None


def cache_directory() -> str | None:
    """Return the directory for compiled kernels, or None if there is none.

    It is the first that is private and writable: below `NUMBA_CACHE_DIR`, which other users may share, in the user's
    cache directory, or in the temporary directory.
    """
    shared = os.environ.get("NUMBA_CACHE_DIR")
    return (
        (shared and private_temporary_directory(CACHE_DIRECTORY, shared))
        or private_cache_directory(CACHE_DIRECTORY)
        or private_temporary_directory(CACHE_DIRECTORY)
    )


@cache
def _library() -> Any:
    """Import and configure numba on first use (about 0.3 s)."""
    import numba

    base = cache_directory()
    numba.config.CACHE_DIR = os.path.join(base, _cache_key(numba.__version__)) if base else ""
    return numba


def _cache_key(version: str) -> str:
    """Return a cache key over the source of all kernels and the numba and Python versions.

    numba does not notice when a helper in another file changes, and each version discards the cache of another.
    """
    files = sorted(Path(__file__).parent.parent.glob("*/compiled/*.py"))
    texts = b"".join(file.read_bytes() for file in files)
    return f"{zlib.crc32(f'{version} {sys.version}'.encode() + texts):08x}"


@cache
def _cached_source(directory: str, file: str) -> str:
    """Copy a source file into the cache directory under a content-derived name, and return the copy's path.

    numba keys its cache by source path, which differs between installations. Returns `file` if the copy fails.
    """
    try:
        text = Path(file).read_bytes()
        cached = Path(directory, f"{Path(file).stem}-{zlib.crc32(text):08x}.py")
        if not cached.exists():
            written = cached.with_suffix(f".{os.getpid()}-{threading.get_ident()}")
            cached.parent.mkdir(parents=True, exist_ok=True)
            written.write_bytes(text)
            os.utime(written, (0, 0))  # older numba versions key the cache by mtime, not by content
            written.replace(cached)
    except OSError:
        return file
    return str(cached)


class KernelHelper[**P, R]:
    """A compiled helper function that only kernels call."""

    def __init__(self, body: Callable[P, R]) -> None:
        self._body = body
        self._dispatcher: Any = None

    def dispatcher(self) -> Any:
        """Return the numba dispatcher of the body, with the helpers it calls replaced by their dispatchers.

        Two threads may race and each create one.
        """
        if self._dispatcher is None:
            numba, body = _library(), self._body
            assert isinstance(body, FunctionType)
            known = {
                name: value.dispatcher() if isinstance(value, KernelHelper) else value
                for name, value in _referenced_globals(body)
            }
            directory, code = numba.config.CACHE_DIR, body.__code__
            keeps = bool(directory)
            if keeps:
                code = code.replace(co_filename=_cached_source(directory, code.co_filename))
            copied = FunctionType(code, body.__globals__ | known, body.__name__, body.__defaults__)
            copied.__qualname__, copied.__module__ = body.__qualname__, body.__module__
            self._dispatcher = numba.njit(copied, nogil=True, cache=keeps, fastmath=set(FAST_MATH), error_model="numpy")
        return self._dispatcher

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the body as plain Python. Compiled code bypasses this method."""
        return self._body(*args, **kwargs)


class Kernel[**P, R](KernelHelper[P, R]):
    """A JIT-compiled function with positional arguments. `reference` is its equivalent NumPy fallback."""

    def __init__(self, body: Callable[P, R], reference: Callable[P, R]) -> None:
        super().__init__(body)
        self.reference = reference
        self._chosen: Callable[..., R] | None = None if is_compiled() else reference
        self._is_requested = False
        self._compiling = threading.Lock()

    @property
    def is_ready(self) -> bool:
        """Whether a call runs immediately. The first call compiles for seconds or loads from the cache."""
        return self._chosen is not None

    def now(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the compiled kernel if it is ready, else the fallback. Never loads or compiles anything."""
        return (self._chosen or self.reference)(*args, **kwargs)

    def soon(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run like `now`; the first call also starts compiling the kernel on a background thread."""
        if self._chosen is None and not self._is_requested:
            self._is_requested = True
            threading.Thread(target=self._make_ready, args=(list(args),), name="compiling", daemon=True).start()
        return self.now(*args, **kwargs)

    def compiled(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the compiled kernel unconditionally. For tests."""
        return self.dispatcher()(*args, **kwargs)  # type: ignore[no-any-return]

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        if self._chosen is None:
            self._make_ready(list(args))
        return (self._chosen or self.reference)(*args, **kwargs)

    def _make_ready(self, args: list[Any]) -> None:
        """Compile or load the kernel for the types of `args`, without running it.

        Empties `args` first: they may be views of a mapped file, whose space must not wait for the compiler."""
        with self._compiling:
            if self._chosen is None:
                try:
                    self._chosen = self._load(args)
                except (ImportError, OSError) as error:  # numba rejects this NumPy, or gets no executable memory.
                    CompileListener.fail(self._body.__name__, f"numba cannot run: {error}")
                    self._chosen = self.reference

    def _load(self, args: list[Any]) -> Callable[..., R]:
        """Return the compiled kernel, or the fallback if it cannot be compiled."""
        loop = self.dispatcher()
        types = tuple(map(loop.typeof_pyval, args))
        args.clear()
        request = CompileRequest(self._body.__module__, self._body.__name__, types)
        mark = _marker_path(request, loop)
        if mark is None:
            CompileListener.fail(request.name, "no directory is writable; set NUMBA_CACHE_DIR to one that is")
        elif not mark.exists():
            run_compiler(request.name, _COMPILER, pickle.dumps((request, mark)))
        if mark is None or not mark.exists():
            return self.reference
        loop.compile(types)
        CompileListener.loaded()
        return loop  # type: ignore[no-any-return]


class CompileRequest(NamedTuple):
    """A compilation request: a kernel and the numba types of its arguments."""

    module: str
    name: str
    types: tuple[Any, ...]


def _marker_path(request: CompileRequest, loop: Any) -> Path | None:
    """Return the marker file showing that the kernel is cached for this CPU, or None if there is no cache."""
    directory = _library().config.CACHE_DIR
    if not directory:
        return None
    known = request, loop.py_func.__code__.co_filename, loop.targetctx.codegen().magic_tuple()
    return Path(directory, f"{request.name}-{zlib.crc32(repr(known).encode()):08x}.kept")


def run_compiler(name: str, code: str, request: bytes) -> bytes | None:
    """Run Python code that compiles the kernel `name` in a subprocess. Return its output, or None if it fails."""
    CompileListener.notify(name)
    try:
        # In a group of its own, it finishes compiling even if this process is interrupted.
        with SYSTEM.start_python(code, stdin=PIPE, stdout=PIPE, stderr=PIPE) as compiler:
            output, errors = compiler.communicate(request)
    except (OSError, UnavailableError) as error:
        CompileListener.fail(name, f"the compiler did not start: {error}")
        return None
    if compiler.returncode:
        reason = errors.decode(errors="replace").strip()[-ERROR_CHARACTERS_MAX:]
        CompileListener.fail(name, f"the compiler exited with status {compiler.returncode}: {reason}")
        return None
    return bytes(output)


@contextmanager
def compiler_turn(directory: Path | None) -> Iterator[None]:
    """Lower this compiler process's priority, and wait until no other one is writing to `directory`."""
    SYSTEM.lower_process_priority(BACKGROUND_NICENESS)
    if directory is None:
        yield
        return
    directory.mkdir(parents=True, exist_ok=True)
    with open(directory / "LOCK", "ab") as lock:
        SYSTEM.lock(lock.fileno(), wait=True)
        yield


def compile_for_others() -> None:
    """Run the compiler subprocess: read the request and marker path from stdin, compile, and create the marker.

    Concurrent compilers take turns, so the later ones find the kernel cached.
    """
    request, mark = pickle.load(sys.stdin.buffer)
    with compiler_turn(mark.parent):
        getattr(import_module(request.module), request.name).dispatcher().compile(request.types)
        mark.touch()


def part[**P, R](body: Callable[P, R]) -> KernelHelper[P, R]:
    """Decorate a helper function that only kernels call."""
    return KernelHelper(body)


def kernel[**P, R](reference: Callable[P, R]) -> Callable[[Callable[P, R]], Kernel[P, R]]:
    """Decorate a loop as a `Kernel` with the NumPy fallback `reference`."""
    return lambda body: Kernel(body, reference)


def _referenced_globals(body: FunctionType) -> list[tuple[str, Any]]:
    """Return the (name, value) pairs of the globals that `body` references."""
    return [(name, body.__globals__[name]) for name in body.__code__.co_names if name in body.__globals__]
