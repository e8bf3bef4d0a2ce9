"""The text kernel: a native program (`base.native`) that analyzes texts, and builds and searches their postings.

Each caller has a NumPy fallback with the same results, which runs until the kernel is compiled. Nothing waits for that.
"""

from typing import Final

from elanus.base.limits import KIB
from elanus.base.native.program import Program

KERNEL: Final = Program("text", "elanus.text.native.entries", "elanus.text.native.entries")
REQUEST_BYTES_MIN: Final = 8 * KIB
"""Smaller inputs, such as queries, use the kernel once it is loaded, but do not justify starting the compiler."""


def request_kernel(input_bytes: int) -> bool:
    """Return whether the kernel is ready, after requesting it if the input is large enough."""
    return bool(KERNEL.entries) or (input_bytes >= REQUEST_BYTES_MIN and KERNEL.request())
