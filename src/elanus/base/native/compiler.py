"""Compiles a native program: numba turns its source into LLVM IR, and LLVM turns that into machine code.

Only the compiler subprocess and tests import this module. numba's IR is the same for all targets. What differs is
linked in from the program's primitives module, whose `define(module, target)` adds a function for each `primitive`.
Floating-point operations are never reordered or fused, so all targets compute the same bits.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib import import_module
from types import FunctionType
from typing import Any, Final, get_type_hints

import numba
from llvmlite import binding, ir
from numba.extending import intrinsic

from elanus.base.native.language import ROLE, Array, Cast, Struct
from elanus.base.native.linker import link
from elanus.base.native.targets import Target

_SCALARS: Final[dict[Any, Any]] = {
    int: numba.int64,
    bool: numba.int64,
    Array: numba.int64,
    float: numba.float64,
    type(None): numba.void,
}
_CODES: Final = {int: "i", float: "f", Array: "a"}
_OPTIONS: Final[dict[str, Any]] = {"_nrt": False, "error_model": "numpy"}
_ATTRIBUTES: Final = 'nounwind noredzone "no-builtins" "prefer-vector-width"="512"'
"""Without `no-builtins`, LLVM would turn loops into calls of `memset` and `memcpy`."""


class Translation:
    """A program as target-independent LLVM IR."""

    def __init__(self, source: str, primitives: str) -> None:
        """Translate the entry points of the module `source`, and all that they call."""
        self._define: Callable[[ir.Module, Target], None] = import_module(primitives).define
        self._declared: dict[object, Any] = {}
        self._texts: list[str] = []
        entries = [one for one in vars(import_module(source)).values() if _role(one) == "entry"]
        self._entries = {one.__name__: "".join(_CODES[kind] for kind in _hints(one)[0]) for one in entries}
        for one in entries:
            self._declare(one)

    def _declare(self, one: Cast[Any] | FunctionType) -> Any:
        """Return what stands for a cast or a function in its callers.

        To numba every function is external. Otherwise it would compile each one again for all its callers.
        """
        if one not in self._declared:
            if isinstance(one, Cast):
                self._declared[one] = _cast(one)
            else:
                name = one.__name__ if _role(one) in ("entry", "primitive") else f"{one.__module__}.{one.__name__}"
                binding.add_symbol(name, 1)  # numba links each function by itself, but never runs it
                self._declared[one] = numba.types.ExternalFunction(name, _signature(one))
                if _role(one) != "primitive":
                    self._texts.append(self._translate(one, name))
        return self._declared[one]

    def _translate(self, function: FunctionType, name: str) -> str:
        used = {word: function.__globals__.get(word) for word in function.__code__.co_names}
        known = {word: self._declare(one) for word, one in used.items() if isinstance(one, Cast | FunctionType)}
        body = FunctionType(function.__code__, function.__globals__ | known, function.__name__)
        compiled = numba.cfunc(_signature(function), **_OPTIONS)(body)
        text = compiled.inspect_llvm().replace(compiled.native_name, name).replace("noinline", "nounwind")
        return _with_attributes(text, "alwaysinline") if _role(function) == "inline" else str(text)

    def optimized(self, target: Target, system: str) -> tuple[Any, Any]:
        """Return the optimized LLVM module and its target machine. `system` ends the target triple."""
        binding.initialize_all_targets()
        binding.initialize_all_asmprinters()
        triple = f"{target.machine}-{system}"
        machine = binding.Target.from_triple(triple).create_target_machine(
            cpu=target.cpu, features=target.features, opt=3, reloc="pic", codemodel="small"
        )
        primitives = ir.Module()
        self._define(primitives, target)
        module, *others = (_parse(text, triple, str(machine.target_data)) for text in (str(primitives), *self._texts))
        for other in others:
            module.link_in(other)
        for value in (*module.functions, *module.global_variables):
            if not value.is_declaration and value.name not in self._entries:
                value.linkage = "internal"
        module.verify()
        tuning = binding.create_pipeline_tuning_options(speed_level=3)
        tuning.loop_unrolling = False
        passes = binding.create_pass_builder(machine, tuning)
        passes.getModulePassManager().run(module, passes)
        return module, machine

    def compiled(self, target: Target, system: str) -> tuple[bytes, dict[str, tuple[int, str]]]:
        """Return the machine code, and each entry point's offset and parameter codes."""
        module, machine = self.optimized(target, system)
        code, offsets = link(machine.emit_object(module))
        return code, {name: (offsets[name], codes) for name, codes in self._entries.items()}


def _role(function: object) -> str:
    return getattr(function, ROLE, "")


def _with_attributes(text: str, attributes: str) -> str:
    """Add attributes to all functions that the IR defines."""
    return re.sub(r"(?m)^(define .*?)\s*\{$", rf"\1 {attributes} {{", text)


def _parse(text: str, triple: str, layout: str) -> Any:
    module = binding.parse_assembly(_with_attributes(text, _ATTRIBUTES))
    module.triple, module.data_layout = triple, layout
    return module


def _hints(function: FunctionType) -> tuple[list[Any], Any]:
    """Return the annotations of the parameters and of the result."""
    hints = get_type_hints(function)
    result = hints.pop("return")
    return list(hints.values()), result


def _signature(function: FunctionType) -> Any:
    parameters, result = _hints(function)
    return _type(result)(*map(_type, parameters))


def _type(kind: Any) -> Any:
    return _SCALARS[kind] if kind in _SCALARS else numba.from_dtype(kind.dtype())


def _cast(cast: Cast[Any]) -> Any:
    result = _type(cast.to) if issubclass(cast.to, Struct) else numba.types.CPointer(numba.from_dtype(cast.to))

    def generate(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        return builder.inttoptr(values[0], context.get_value_type(result))

    return intrinsic(lambda typing, address: (result(numba.int64), generate))
