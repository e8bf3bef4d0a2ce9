"""Pairs a function that calls the text kernel with its NumPy fallback, with the interface of `base.jit.Kernel`."""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.errors import check
from elanus.text.native import KERNEL


class KernelCall[**P, R]:
    """A function that needs the text kernel. `reference` is its equivalent NumPy fallback."""

    def __init__(self, body: Callable[P, R], reference: Callable[P, R]) -> None:
        self._body = body
        self.reference = reference

    @property
    def is_ready(self) -> bool:
        """Whether the kernel is loaded."""
        return bool(KERNEL.entries)

    def now(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the kernel if it is loaded, else the fallback."""
        return (self._body if KERNEL.entries else self.reference)(*args, **kwargs)

    def soon(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run like `now`, after loading the kernel if it is cached, or else starting its compiler."""
        return (self._body if KERNEL.entries or KERNEL.request() else self.reference)(*args, **kwargs)

    def compiled(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the kernel unconditionally. For tests."""
        check(KERNEL.wait(), "the text kernel cannot run in this process")
        return self._body(*args, **kwargs)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        KERNEL.wait()
        return self.now(*args, **kwargs)


def with_fallback[**P, R](reference: Callable[P, R]) -> Callable[[Callable[P, R]], KernelCall[P, R]]:
    """Decorate a function that calls the kernel as a `KernelCall` with the NumPy fallback `reference`."""
    return lambda body: KernelCall(body, reference)
