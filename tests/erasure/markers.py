"""Values that mark a row, and a search for them in stored files, which it decodes."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

MARKER = "zzsecretzz"
"""It sorts last, so that min/max statistics hold it too."""
MARKED_NUMBERS = [0.123456, -0.654321]
_PATTERNS = (MARKER.encode(), np.array(MARKED_NUMBERS, np.float32).tobytes())


def holds_marker(content: bytes) -> bool:
    return any(pattern in part for part in decode_file(content) for pattern in _PATTERNS)


def decode_file(content: bytes) -> list[bytes]:
    """Return a file's bytes, and the decompressed buffers of its columns."""
    parts = [content]
    if content.startswith(b"PAR1"):
        parts += _buffers(pq.read_table(pa.BufferReader(content[: content.rindex(b"PAR1") + 4])))
    elif content.startswith(b"ARROW1"):
        parts += _buffers(pa.ipc.open_file(content[: content.rindex(b"ARROW1") + 6]).read_all())
    return parts


def _buffers(table: pa.Table) -> list[bytes]:
    chunks = (chunk for column in table.columns for chunk in column.chunks)
    return [buffer.to_pybytes() for chunk in chunks for buffer in chunk.buffers() if buffer is not None]
