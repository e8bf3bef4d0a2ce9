"""The building blocks of a native program's source: a module of annotated functions that numba compiles.

A function's parameters are `int` (64 bits), `float` (64 bits) or a `Struct`, and it returns a number, a `bool` or
nothing. It must not call itself. Memory is reached through addresses, which are integers, and no access is checked.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import cache
from typing import Any, Final, NewType, get_type_hints

import numpy as np

Array = NewType("Array", int)
"""An entry point's parameter for which the caller passes a C-contiguous NumPy array. `data_of` returns its address."""
OBJECT_HEADER_BYTES: Final = object.__basicsize__
"""The offset of the data pointer in a NumPy array object, which is part of NumPy's ABI."""
ROLE: Final = "native_role"
"""The attribute that the decorators set on a function."""


class Struct:
    """The base class of C structs. Each annotated attribute is an `int` or a `float` of 64 bits."""

    @classmethod
    @cache
    def dtype(cls) -> np.dtype[np.void]:
        """Return the struct's memory layout."""
        return np.dtype([(name, "f8" if kind is float else "i8") for name, kind in get_type_hints(cls).items()], True)

    @classmethod
    def packed(cls, **fields: float) -> np.ndarray:
        """Return an array that holds one struct with these fields. The others are 0."""
        values = dict.fromkeys(cls.dtype().names or (), 0) | fields
        return np.array([tuple(values.values())], cls.dtype())


class Cast[T]:
    """A function that turns an address into a `Struct`, or into a pointer to values of a NumPy type."""

    def __init__(self, to: type[T]) -> None:
        self.to = to

    def __call__(self, address: int) -> T:
        raise NotImplementedError("only compiled code can follow an address")


int32: Final[Callable[[Any], Any]] = np.int32
"""Converts to 32 bits, which lets LLVM vectorize a loop with narrower lanes."""
uint8s: Final[Cast[Any]] = Cast(np.uint8)
int8s: Final[Cast[Any]] = Cast(np.int8)
int16s: Final[Cast[Any]] = Cast(np.int16)
int32s: Final[Cast[Any]] = Cast(np.int32)
int64s: Final[Cast[Any]] = Cast(np.int64)
float32s: Final[Cast[Any]] = Cast(np.float32)


def address_of(array: np.ndarray) -> int:
    """Return the address of an array's first value, for a struct. The caller must keep the array alive."""
    return int(ctypes.c_size_t.from_address(id(array) + OBJECT_HEADER_BYTES).value)


def entry[F: Callable[..., Any]](function: F) -> F:
    """Mark a function that Python may call. It takes `int`, `float` and `Array` values, and returns an `int`."""
    setattr(function, ROLE, "entry")
    return function


def inline[F: Callable[..., Any]](function: F) -> F:
    """Mark a function that is always inlined."""
    setattr(function, ROLE, "inline")
    return function


def primitive[F: Callable[..., Any]](function: F) -> F:
    """Mark a declaration whose body the program's primitives module generates as LLVM IR for each target."""
    setattr(function, ROLE, "primitive")
    return function


@inline
def data_of(array: Array) -> int:
    """Return the address of an array's first value."""
    return int(int64s(array + OBJECT_HEADER_BYTES)[0])
