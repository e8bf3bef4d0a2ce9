"""Kernels in two forms: a loop that numba compiles at the first call, and its reference in NumPy.

A kernel is written as a plain function over arrays and numbers, decorated with `kernel(reference)`; what only other
kernels call is decorated with `part`. Nothing is compiled, and numba is not loaded, before the first call of a kernel.
Compiled code releases the GIL and is kept in a folder of this user's (`base.private_folder`), or where
`NUMBA_CACHE_DIR` says.

The compiler takes seconds for each kernel, and holds the GIL. So it runs once, in a process of its own that leaves its
work in that folder. This process then reads it, in tens of milliseconds, as does every installation that has the same
kernel. Searches ask a kernel by `soon` or `now`, and the reference answers them meanwhile; builds call it and wait.
Where there is no such folder, each process compiles for itself, on the thread that wants it.
"""

from __future__ import annotations

import fcntl
import os
import pickle
import subprocess
import sys
import threading
import zlib
from collections.abc import Callable
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import FunctionType
from typing import Any, Final, Generic, NamedTuple, ParamSpec, TypeVar

from elanus.base.process.private_directory import private_folder
from elanus.base.runtime.thread_pools import BACKGROUND_NICENESS

P = ParamSpec("P")
R = TypeVar("R")

FOLDER: Final = "kernels"
FAST_MATH: Final = frozenset({"nsz", "nnan", "ninf", "reassoc", "contract", "arcp"})
"""What the compiler may assume of sums: any order, no NaN. Inputs are checked to be finite when they arrive."""

_COMPILER: Final = "from elanus.base.jit import compile_for_others; compile_for_others()"


class Announcement:
    """Whom to tell that a kernel is being compiled, by its name: the composition root knows."""

    tell: Callable[[str], None] = staticmethod(lambda name: None)


@cache
def is_compiled() -> bool:
    """Whether kernels run compiled in this process."""
    return find_spec("numba") is not None


@cache
def _library() -> Any:
    """numba itself, loaded at the first call (about 0.3 s)."""
    import numba

    base = os.environ.get("NUMBA_CACHE_DIR") or private_folder(FOLDER)
    numba.config.CACHE_DIR = os.path.join(base, _stamp(numba.__version__)) if base else ""
    return numba


def _stamp(version: str) -> str:
    """A name for the text of all kernels, as numba itself does not notice when a part in another file changed, and for
    what compiles them, as each version throws away what another has kept."""
    files = sorted(Path(__file__).parent.parent.glob("*/compiled/*.py"))
    texts = b"".join(file.read_bytes() for file in files)
    return f"{zlib.crc32(f'{version} {sys.version}'.encode() + texts):08x}"


@cache
def _kept_source(folder: str, file: str) -> str:
    """A copy of a source file in the folder of what is compiled, named by its text: numba finds its work again by the
    path of the source, which is another in each installation. The file itself where no copy can be made."""
    try:
        text = Path(file).read_bytes()
        kept = Path(folder, f"{Path(file).stem}-{zlib.crc32(text):08x}.py")
        if not kept.exists():
            written = kept.with_suffix(f".{os.getpid()}-{threading.get_ident()}")
            kept.parent.mkdir(parents=True, exist_ok=True)
            written.write_bytes(text)
            os.utime(written, (0, 0))  # older numbas ask when it was written, not for its text
            written.replace(kept)
    except OSError:
        return file
    return str(kept)


class Part(Generic[P, R]):
    """A function that only kernels call."""

    def __init__(self, body: Callable[P, R]) -> None:
        self._body = body
        self._dispatcher: Any = None

    def dispatcher(self) -> Any:
        """The body as numba sees it: the parts it names are dispatchers too. Two threads may both make one."""
        if self._dispatcher is None:
            numba, body = _library(), self._body
            assert isinstance(body, FunctionType)
            known = {name: value.dispatcher() if isinstance(value, Part) else value for name, value in _named(body)}
            folder, code = numba.config.CACHE_DIR, body.__code__
            keeps = bool(folder)
            if keeps:
                code = code.replace(co_filename=_kept_source(folder, code.co_filename))
            copied = FunctionType(code, body.__globals__ | known, body.__name__, body.__defaults__)
            copied.__qualname__, copied.__module__ = body.__qualname__, body.__module__
            self._dispatcher = numba.njit(copied, nogil=True, cache=keeps, fastmath=set(FAST_MATH), error_model="numpy")
        return self._dispatcher

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """As plain Python; compiled code does not come here."""
        return self._body(*args, **kwargs)


class Kernel(Part[P, R]):
    """A function that the rest of the package calls, arguments by position. `reference` takes and answers the same."""

    def __init__(self, body: Callable[P, R], reference: Callable[P, R]) -> None:
        super().__init__(body)
        self.reference = reference
        self._chosen: Callable[..., R] | None = None if is_compiled() else reference
        self._is_begun = False
        self._compiling = threading.Lock()

    @property
    def is_ready(self) -> bool:
        """Whether a call does its work at once; the first one compiles for seconds, or reads what was kept."""
        return self._chosen is not None

    def now(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """By the loop where it is ready, else by the reference: nothing is loaded and nothing compiled for this
        call."""
        return (self._chosen or self.reference)(*args, **kwargs)

    def soon(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """The same, and from the first call on a thread makes the loop ready for later ones."""
        if self._chosen is None and not self._is_begun:
            self._is_begun = True
            threading.Thread(target=self._make_ready, args=args, name="compiling", daemon=True).start()
        return self.now(*args, **kwargs)

    def compiled(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """The loop, compiled, for tests."""
        return self.dispatcher()(*args, **kwargs)  # type: ignore[no-any-return]

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        if self._chosen is None:
            self._make_ready(*args)
        return (self._chosen or self.reference)(*args, **kwargs)

    def _make_ready(self, *args: Any) -> None:
        """Have the loop compiled for arguments like these; they are not touched."""
        with self._compiling:
            if self._chosen is None:
                loop = self.dispatcher()
                types = tuple(map(loop.typeof_pyval, args))
                wanted = Wanted(self._body.__module__, self._body.__name__, types)
                mark = _mark_of(wanted, loop)
                if mark and not mark.exists():
                    Announcement.tell(wanted.name)
                    _compile_elsewhere(wanted, mark)
                loop.compile(types)
                self._chosen = loop


class Wanted(NamedTuple):
    """A kernel and numba's types of its arguments."""

    module: str
    name: str
    types: tuple[Any, ...]


def _mark_of(wanted: Wanted, loop: Any) -> Path | None:
    """The file that says: this is kept, for such a machine. None where nothing can be kept."""
    folder = _library().config.CACHE_DIR
    if not folder:
        return None
    known = wanted, loop.py_func.__code__.co_filename, loop.targetctx.codegen().magic_tuple()
    return Path(folder, f"{wanted.name}-{zlib.crc32(repr(known).encode()):08x}.kept")


def _compile_elsewhere(wanted: Wanted, mark: Path) -> None:
    """Run `compile_for_others`. Should that fail, the caller compiles, and meets the reason if the kernel has one."""
    subprocess.run(
        [sys.executable, "-P", "-c", _COMPILER],
        input=pickle.dumps((wanted, mark)),
        env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # it ends its work though this process is interrupted
        check=False,
    )


def compile_for_others() -> None:
    """The work of the compiling process: standard input names what is wanted and the mark to leave. Of several such
    processes one compiles, and the others find it done."""
    os.nice(BACKGROUND_NICENESS)
    wanted, mark = pickle.load(sys.stdin.buffer)
    loop = getattr(import_module(wanted.module), wanted.name).dispatcher()
    mark.parent.mkdir(parents=True, exist_ok=True)
    with open(mark.parent / "LOCK", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        loop.compile(wanted.types)
        mark.touch()


def part(body: Callable[P, R]) -> Part[P, R]:
    """A function that only kernels call."""
    return Part(body)


def kernel(reference: Callable[P, R]) -> Callable[[Callable[P, R]], Kernel[P, R]]:
    """The decorated loop, with its reference."""
    return lambda body: Kernel(body, reference)


def _named(body: FunctionType) -> list[tuple[str, Any]]:
    """Names of globals that the body mentions, and their values."""
    return [(name, body.__globals__[name]) for name in body.__code__.co_names if name in body.__globals__]
