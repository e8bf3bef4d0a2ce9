"""Says in which encoding bytes are text: the one that a byte order mark, the user or a label names, or else UTF-8.

Every detector garbles some ordinary files, so a guess is only ever shown to the user.
"""

from __future__ import annotations

import codecs
import gzip
import io
import re
from contextlib import suppress
from typing import BinaryIO, Final, cast

import msgspec
import webencodings

from elanus.base.limits import MIB
from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Advice, Note, Option, warning

GUESSED_BYTES_MAX: Final = 64 * MIB
_BLOCK_BYTES: Final = 4 * MIB
_HEAD_BYTES: Final = 200
_SAMPLE_CHARACTERS: Final = 80
_FOREIGN_SHARE_MAX: Final = 0.8
"""If the other lines beyond ASCII are valid UTF-8, that is no accident of another encoding."""
_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_BEYOND_ASCII: Final = re.compile("[^\0-\x7f]")


class EncodingFault(msgspec.Struct, frozen=True):
    """A text that is not in `encoding`. `guess` is the likeliest other one, if any, and gives the `sample`.

    A `sample` without a guess is a foreign line among UTF-8, for which every encoding would be wrong.
    """

    encoding: str
    guess: str = ""
    sample: str = ""

    def describe(self) -> Note:
        """Return the predicate of a sentence about the text."""
        problem = f"is not text in {self.encoding.removesuffix('-sig').upper()}"
        if self.sample and not self.guess:
            return Note(f"{problem} at {self.sample!r}, although other lines are; save all of it as UTF-8")
        if not self.guess:
            return Note(f"{problem}; save all of it as UTF-8", Advice(", or name its ", Option("encoding")))
        return Note(f"{problem}; if {self.sample!r} is right, pass ", Option("encoding", self.guess))

    def describe_offer(self) -> Note:
        """Return the note for a user who is asked to confirm the guess."""
        offer = f"read as {self.guess}, which is a guess: check {self.sample!r}"
        return warning(offer, Advice("; ", Option("encoding"), " names another"))


class UndecodableError(UnreadableError):
    """A file's bytes are not text in the encoding that applies to it."""

    def __init__(self, fault: EncodingFault, subject: str = "it") -> None:
        super().__init__(Note(f"{subject} ", fault.describe()))
        self.fault = fault


def open_bytes(path: str) -> BinaryIO:
    """Open a file for binary reading, decompressing it if it is gzipped."""
    with open(path, "rb") as file:
        is_compressed = file.read(2) == b"\x1f\x8b"
    return cast(BinaryIO, gzip.open(path)) if is_compressed else open(path, "rb")


def resolve_label(label: str) -> str:
    """Return the encoding for a page's or a mail's label, or "". Windows labels its code pages by their subsets."""
    found = webencodings.lookup(label)
    with suppress(LookupError):
        return check_encoding(label if found is None or found.name == "replacement" else found.codec_info.name)
    return ""


def check_encoding(name: str) -> str:
    """Return Python's name for an encoding of text. Raises LookupError."""
    "".encode(name)  # Codecs such as `hex` fail here.
    return codecs.lookup(name).name


def require_known_encoding(name: str) -> None:
    """Raise UnreadableError if the user has named an encoding that does not exist."""
    try:
        check_encoding(name or "utf-8")
    except LookupError:
        unknown = Note(Option("encoding", name), " is unknown; try a name such as cp1252 or shift_jis")
        raise UnreadableError(unknown) from None


def choose_encoding(file: BinaryIO, named: str, *, spares_utf8: bool, subject: str = "it") -> str:
    """Return the encoding in which the whole file is valid. Raises UndecodableError.

    With `spares_utf8`, the `named` one does not apply to valid UTF-8 beyond ASCII, which is never an accident. That is
    for a name that was given for several files, and for a label, which converters leave behind.
    """
    head = file.read(_HEAD_BYTES)
    marked = next((encoding for mark, encoding in _MARKS if head.startswith(mark)), "")
    if named and not marked and spares_utf8 and _find_invalid(file, "ascii") >= 0 > _find_invalid(file, "utf-8"):
        return "utf-8"
    encoding = marked or check_encoding(named or "utf-8")
    # UTF-16 without a mark can be valid UTF-8.
    is_wide = not (marked or named) and head.rstrip(b"\0").count(b"\0") > 1
    offset = 0 if is_wide else _find_invalid(file, encoding)
    if offset < 0:
        return encoding
    follows_utf8 = encoding == "utf-8" and 0 <= _find_invalid(file, "ascii") < offset
    file.seek(offset)
    data = file.read(GUESSED_BYTES_MAX)
    foreign = "" if is_wide or named else _find_foreign_line(data[:_BLOCK_BYTES], follows_utf8=follows_utf8)
    raise UndecodableError(
        EncodingFault(encoding, "", foreign) if marked or foreign else _guess(data, encoding), subject
    )


def decode_text(data: bytes, named: str) -> str:
    """Return a document's text. Raises UndecodableError."""
    return data.decode(choose_encoding(io.BytesIO(data), named, spares_utf8=True))


def _find_invalid(file: BinaryIO, encoding: str) -> int:
    """Return the offset of the first block that is not valid in the encoding, or -1."""
    decoder = codecs.getincrementaldecoder(encoding)()
    offset = file.seek(0)
    try:
        while block := file.read(_BLOCK_BYTES):
            decoder.decode(block, final=len(block) < _BLOCK_BYTES)
            offset += len(block)
        decoder.decode(b"", final=True)
    except UnicodeError:
        return offset
    return -1


def _find_foreign_line(data: bytes, *, follows_utf8: bool) -> str:
    """Return a line that is not UTF-8 if many others are, and else ""."""
    lines = [line.decode(errors="replace") for line in data.splitlines() if not line.isascii()]
    foreign = [line for line in lines if "\ufffd" in line]
    is_mixed = follows_utf8 or len(foreign) <= _FOREIGN_SHARE_MAX * len(lines)
    return foreign[0][:_SAMPLE_CHARACTERS] if foreign and is_mixed else ""


def _guess(data: bytes, failed: str) -> EncodingFault:
    import chardet

    era = chardet.EncodingEra.MODERN_WEB
    found = chardet.detect(
        data, encoding_era=era, max_bytes=GUESSED_BYTES_MAX, prefer_superset=False, compat_names=False
    )
    guess = found["encoding"]
    if guess is None or check_encoding(guess) in (failed, "ascii"):
        return EncodingFault(failed)
    text = data.decode(guess, "replace")
    telling = _BEYOND_ASCII.search(text)
    position = 0 if telling is None else telling.start()
    start = max(position - _SAMPLE_CHARACTERS // 2, text.rfind("\n", 0, position) + 1)
    return EncodingFault(failed, guess, text[start : start + _SAMPLE_CHARACTERS].partition("\n")[0].strip())
