"""Links one ELF object without external symbols into a flat image that runs at any page-aligned address."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from elanus.base.errors import check

_SECTION: Final = struct.Struct("<IIQQQQIIQQ")
_SYMBOL: Final = struct.Struct("<IBBHQQ")
_RELOCATION: Final = struct.Struct("<QIIq")
_WORD: Final = struct.Struct("<I")
_SYMBOL_TABLE, _RELOCATIONS = 2, 4
_WRITABLE, _ALLOCATED = 1, 2

# Relocation types, from the System V ABI supplements of x86-64 and AArch64.
_RELATIVE_32: Final = (2, 4, 261)
_BRANCH_26: Final = (282, 283)
_PAGE_21: Final = 275
_LOW_12_SHIFTS: Final = {277: 0, 278: 0, 284: 1, 285: 2, 286: 3, 299: 4}


class _Section(NamedTuple):
    name: int
    kind: int
    flags: int
    address: int
    offset: int
    size: int
    link: int
    info: int
    alignment: int
    entry_size: int


def link(elf: bytes) -> tuple[bytes, dict[str, int]]:
    """Return the image of an object file, and the offset of each symbol in it.

    Raises InvariantError if the code needs a library, writable data or an absolute address.
    """
    (table,), (count,) = struct.unpack_from("<Q", elf, 40), struct.unpack_from("<H", elf, 60)
    sections = [_Section(*_SECTION.unpack_from(elf, table + number * _SECTION.size)) for number in range(count)]

    def content(section: _Section) -> bytes:
        return elf[section.offset : section.offset + section.size]

    image, starts = bytearray(), dict[int, int]()
    for number, section in enumerate(sections):
        if section.flags & _ALLOCATED and section.size:
            check(not section.flags & _WRITABLE, "native code has writable data")
            image += bytes(-len(image) % max(1, section.alignment))
            starts[number] = len(image)
            image += content(section)

    listed = next(section for section in sections if section.kind == _SYMBOL_TABLE)
    names = content(sections[listed.link])
    symbols = [
        (names[name : names.index(0, name)].decode(), starts[home] + value if home in starts else -1)
        for name, _, _, home, value, _ in _SYMBOL.iter_unpack(content(listed))
    ]
    for section in sections:
        if section.kind == _RELOCATIONS and section.info in starts:
            for offset, kind, symbol, addend in _RELOCATION.iter_unpack(content(section)):
                name, value = symbols[symbol]
                check(value >= 0, f"native code calls {name}, which it does not define")
                address = starts[section.info] + offset
                _WORD.pack_into(
                    image, address, _WORD.unpack_from(image, address)[0] | _bits(kind, address, value + addend)
                )
    return bytes(image), {name: value for name, value in symbols if value >= 0}


def _bits(kind: int, offset: int, target: int) -> int:
    """Return the bits that make the 32-bit word at `offset` refer to `target`."""
    if kind in _RELATIVE_32:
        return (target - offset) & 0xFFFFFFFF
    if kind in _BRANCH_26:
        return (target - offset) >> 2 & 0x3FFFFFF
    if kind == _PAGE_21:
        pages = (target >> 12) - (offset >> 12)
        return (pages & 3) << 29 | (pages >> 2 & 0x7FFFF) << 5
    check(kind in _LOW_12_SHIFTS, f"native code has a relocation of type {kind}")
    return (target & 0xFFF) >> _LOW_12_SHIFTS[kind] << 10
