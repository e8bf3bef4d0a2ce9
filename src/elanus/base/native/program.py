"""Caches, loads and calls a native program, and has it compiled by a subprocess if the cache lacks it.

A cached file is named after the program's source and its target, and holds a checksum, a line of JSON with the entry
points, and the machine code. Loading it takes about a millisecond. The subprocess also writes the file to its output,
so a process that can write nowhere still gets the program. A container image has it beside the package's bytecode.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import os
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from elanus.base.jit import CompileListener, cache_directory, compiler_turn, is_compiled, run_compiler
from elanus.base.native.language import OBJECT_HEADER_BYTES
from elanus.base.native.targets import TARGETS, Target, usable_targets
from elanus.base.platform import SYSTEM

_COMPILER: Final = "from elanus.base.native.program import compile_for_others; compile_for_others()"
_PARAMETERS: Final[Mapping[str, Any]] = {"i": ctypes.c_int64, "f": ctypes.c_double, "a": ctypes.py_object}
_DIGEST_BYTES: Final = 32


class Program:
    """A native program: the entry points in the module `source`, and the primitives that `primitives` generates.

    Both modules are in one package, and all of the program's source is in that package's directory.
    """

    def __init__(self, name: str, source: str, primitives: str) -> None:
        self.name, self.source, self.primitives = name, source, primitives
        self.entries: Mapping[str, Callable[..., int]] = {}
        """The entry points, or nothing until the program is loaded. A call releases the GIL."""
        self.is_possible = True
        """False once it is known that the program cannot run in this process."""
        self._lock = threading.Lock()
        self._compiling: threading.Thread | None = None

    def request(self) -> bool:
        """Load the program if it is cached, or else start compiling it. Return whether it is ready."""
        with self._lock:
            if not self.entries and self.is_possible and self._compiling is None:
                self._begin()
        return bool(self.entries)

    def wait(self) -> bool:
        """Request the program and wait for the compiler. Return whether the program is ready."""
        if not self.request() and self._compiling is not None:
            self._compiling.join()
        return bool(self.entries)

    def _begin(self) -> None:
        targets = usable_targets()
        if targets and (image := _read(self.path(targets[0], in_package=True)) or _read(self.path(targets[0]))):
            self._load(image)
        elif targets and is_compiled():
            self._compiling = threading.Thread(target=self._compile, args=targets[:1], name="compiling", daemon=True)
            self._compiling.start()
        else:
            self.is_possible = False

    def _compile(self, target: Target) -> None:
        image = self.compile([target])
        if image is None:
            self.is_possible = False
        else:
            self._load(image)

    def _load(self, image: bytes) -> None:
        try:
            self.entries = load(image)
        except OSError as error:
            CompileListener.fail(self.name, f"the system does not allow executable memory: {error}")
            self.is_possible = False

    def compile(self, targets: Sequence[Target], *, in_package: bool = False) -> bytes | None:
        """Have the program cached for these targets. Return the last one's image, or None if the compiler failed."""
        outputs = {target.name: str(self.path(target, in_package=in_package) or "") for target in targets}
        output = run_compiler(self.name, _COMPILER, json.dumps([self.source, self.primitives, outputs]).encode())
        return None if output is None else _verify(output)

    def path(self, target: Target, *, in_package: bool = False) -> Path | None:
        """Return the program's file in its package or in the user's cache; None if there is no such cache."""
        cache = self._package / "__pycache__" if in_package else cache_directory()
        return Path(cache, f"{self.name}-{self._source_digest}", target.name) if cache else None

    @property
    def _package(self) -> Path:
        return Path(import_module(self.source.rpartition(".")[0]).__path__[0])

    @cached_property
    def _source_digest(self) -> str:
        digest = hashlib.sha256(f"{SYSTEM.code_triple} {OBJECT_HEADER_BYTES}".encode())
        for file in (
            file for directory in (Path(__file__).parent, self._package) for file in sorted(directory.glob("*.py"))
        ):
            digest.update(file.read_bytes())
        return digest.hexdigest()[:16]


def pack(code: bytes, entries: Mapping[str, tuple[int, str]]) -> bytes:
    """Return the image of machine code with each entry point's offset and parameter codes."""
    return json.dumps(entries).encode() + b"\n" + code


def load(image: bytes) -> dict[str, Callable[..., int]]:
    """Map an image for the life of the process, and return its entry points. Raises OSError if that is forbidden."""
    header, _, code = image.partition(b"\n")
    start = SYSTEM.map_code(code)
    return {
        name: ctypes.CFUNCTYPE(ctypes.c_int64, *(_PARAMETERS[code] for code in codes))(start + offset)
        for name, (offset, codes) in json.loads(header).items()
    }


def _verify(data: bytes) -> bytes | None:
    """Return the image behind a checksum, or None if they differ."""
    image = data[_DIGEST_BYTES:]
    return image if hashlib.sha256(image).digest() == data[:_DIGEST_BYTES] else None


def _read(path: Path | None) -> bytes | None:
    """Return a cached image, or None if it is missing or damaged."""
    with suppress(OSError):
        return _verify(path.read_bytes()) if path else None
    return None


def compile_for_others() -> None:
    """Run the compiler subprocess. Concurrent ones take turns, and the later ones find the program cached."""
    source, primitives, outputs = json.load(sys.stdin)
    os.environ |= {"NUMBA_OPT": "0", "NUMBA_DISABLE_JIT": "0", "NUMBA_BOUNDSCHECK": "0"}
    translation, data = None, b""
    first = next(iter(outputs.values()))
    with compiler_turn(Path(first).parent if first else None):
        for name, file in outputs.items():
            path = Path(file) if file else None
            image = _read(path)
            is_new = image is None
            if image is None:
                translation = translation or import_module("elanus.base.native.compiler").Translation(
                    source, primitives
                )
                image = pack(*translation.compiled(TARGETS[name], SYSTEM.code_triple))
            data = hashlib.sha256(image).digest() + image
            if path and is_new:
                with suppress(OSError):  # The disk is full: the caller still gets the program.
                    path.with_suffix(".new").write_bytes(data)
                    path.with_suffix(".new").replace(path)
    sys.stdout.buffer.write(data)
