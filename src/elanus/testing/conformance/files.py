"""The conformance suite for the runtime's `Files` interface. Each case takes an empty directory.

@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
def test_real_disk(case, tmp_path): case(local_files(), str(tmp_path))
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from elanus.base.errors import NoHardLinksError, StorageError
from elanus.base.runtime.interfaces import Files, PreallocatingFile

Case = Callable[[Files, str], None]


def _refused(kind: type[Exception], work: Callable[[], object]) -> None:
    try:
        work()
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was expected")


def _makes_hard_links(files: Files, directory: str) -> bool:
    """Return whether the file system supports hard links. If it does not, check that `link` has no effect."""
    _write(files, f"{directory}/one", b"1")
    try:
        files.link(f"{directory}/one", f"{directory}/two")
    except NoHardLinksError:
        assert not files.exists(f"{directory}/two") and files.read(f"{directory}/one") == b"1"
        return False
    finally:
        files.remove(f"{directory}/one")
    files.remove(f"{directory}/two")
    return True


def _write(files: Files, path: str, data: bytes) -> None:
    file = files.create(path)
    file.append(data)
    file.sync()
    file.close()


def appends_are_read_back_in_order(files: Files, directory: str) -> None:
    file = files.create(f"{directory}/a")
    file.append(b"one")
    file.append(memoryview(b"two"))
    file.gather([b"", b"three", memoryview(b"four"), b"5" * 100_000])
    file.sync()
    expected = b"onetwothreefour" + b"5" * 100_000
    assert files.read(f"{directory}/a") == expected
    assert bytes(files.map(f"{directory}/a")) == expected
    assert files.size(f"{directory}/a") == len(expected)
    file.close()


def a_vectored_write_of_many_buffers_is_complete(files: Files, directory: str) -> None:
    parts = [bytes([number % 251]) * (number % 90) for number in range(5000)]
    file = files.create(f"{directory}/a")
    file.gather(parts)
    file.close()
    assert files.read(f"{directory}/a") == b"".join(parts)


def appends_overwrite_only_what_was_preallocated(files: Files, directory: str) -> None:
    file = files.create(f"{directory}/a")
    if isinstance(file, PreallocatingFile):
        file.append(b"one")
        file.preallocate(b"....")
        file.append(b"two")
        file.preallocate(b"--")
        assert files.read(f"{directory}/a") == b"onetwo.--"
        file.gather([b"three", b"4" * 100_000])
        assert files.read(f"{directory}/a") == b"onetwothree" + b"4" * 100_000
    file.close()


def reads_stop_at_the_end(files: Files, directory: str) -> None:
    _write(files, f"{directory}/a", b"0123456789")
    assert files.read(f"{directory}/a", 3, 4) == b"3456"
    assert files.read(f"{directory}/a", 8, 100) == b"89"
    assert files.read(f"{directory}/a", 8) == b"89"
    assert files.read(f"{directory}/a", 10) == b""
    assert files.read(f"{directory}/a", 50, 1) == b""


def an_empty_file_maps_to_nothing(files: Files, directory: str) -> None:
    files.create(f"{directory}/a").close()
    assert len(files.map(f"{directory}/a")) == 0
    assert files.size(f"{directory}/a") == 0


def a_taken_name_is_refused(files: Files, directory: str) -> None:
    _write(files, f"{directory}/a", b"first")
    _write(files, f"{directory}/b", b"second")
    _refused(FileExistsError, lambda: files.create(f"{directory}/a"))
    if _makes_hard_links(files, directory):
        _refused(FileExistsError, lambda: files.link(f"{directory}/b", f"{directory}/a"))
    assert files.read(f"{directory}/a") == b"first"


def a_missing_name_is_refused(files: Files, directory: str) -> None:
    for work in (files.read, files.open, files.map, files.size):
        _refused(FileNotFoundError, lambda work=work: work(f"{directory}/missing"))  # type: ignore[misc]
    if _makes_hard_links(files, directory):
        _refused(FileNotFoundError, lambda: files.link(f"{directory}/missing", f"{directory}/x"))
    _refused(FileNotFoundError, lambda: files.rename(f"{directory}/missing", f"{directory}/x"))
    _refused(FileNotFoundError, lambda: files.create(f"{directory}/no/such/folder"))
    files.remove(f"{directory}/missing")
    assert not files.exists(f"{directory}/missing")


def a_link_is_a_second_name(files: Files, directory: str) -> None:
    if not _makes_hard_links(files, directory):
        return
    _write(files, f"{directory}/a", b"bytes")
    files.link(f"{directory}/a", f"{directory}/b")
    files.remove(f"{directory}/a")
    files.sync_directory(directory)
    assert files.read(f"{directory}/b") == b"bytes"
    assert files.list(directory) == ["b"]


def a_rename_replaces(files: Files, directory: str) -> None:
    _write(files, f"{directory}/a", b"new")
    _write(files, f"{directory}/b", b"old")
    files.rename(f"{directory}/a", f"{directory}/b")
    assert files.read(f"{directory}/b") == b"new"
    assert files.list(directory) == ["b"]


def directories_are_created_with_their_parents(files: Files, directory: str) -> None:
    files.make_directory(f"{directory}/x/y/z")
    files.make_directory(f"{directory}/x/y/z")
    _write(files, f"{directory}/x/y/b", b"")
    _write(files, f"{directory}/x/y/a", b"")
    assert files.list(f"{directory}/x/y") == ["a", "b", "z"]
    assert files.list(f"{directory}/nowhere") == []
    assert files.exists(f"{directory}/x/y") and files.exists(f"{directory}/x/y/a")
    assert files.free_bytes(directory) > 0


def only_an_empty_directory_is_removed(files: Files, directory: str) -> None:
    files.make_directory(f"{directory}/x/y")
    _write(files, f"{directory}/x/y/a", b"")
    assert not files.remove_directory(f"{directory}/x")
    assert not files.remove_directory(f"{directory}/x/y")
    files.remove(f"{directory}/x/y/a")
    assert files.remove_directory(f"{directory}/x/y")
    assert not files.remove_directory(f"{directory}/x/y")
    assert files.list(f"{directory}/x") == []


def a_mapping_outlives_its_name(files: Files, directory: str) -> None:
    _write(files, f"{directory}/a", b"still here")
    mapped = files.map(f"{directory}/a")
    files.remove(f"{directory}/a")
    assert bytes(mapped) == b"still here"
    assert mapped.readonly


def chunks_are_read_whole_and_counted(files: Files, directory: str) -> None:
    _write(files, f"{directory}/a", b"0123456789")
    file = files.open(f"{directory}/a")
    buffers = [bytearray(3), bytearray(0), bytearray(10)]
    file.read_chunks([7, 4, 0], [memoryview(one) for one in buffers])
    assert [bytes(one) for one in buffers] == [b"789", b"", b"0123456789"]
    assert file.chunk_count == 3
    _refused(StorageError, lambda: file.read_chunks([5], [memoryview(bytearray(6))]))
    files.remove(f"{directory}/a")
    file.read_chunks([1], [memoryview(buffers[0])])
    assert bytes(buffers[0]) == b"123"


def a_lock_is_released(files: Files, directory: str) -> None:
    for _ in range(3):
        with suppress(KeyError), files.locked(f"{directory}/lock"):
            raise KeyError


def a_closed_handle_rejects_calls(files: Files, directory: str) -> None:
    file = files.create(f"{directory}/a")
    file.append(b"x")
    file.close()
    file.close()
    _refused(StorageError, lambda: file.append(b"y"))
    _refused(StorageError, file.sync)
    assert files.read(f"{directory}/a") == b"x"


CASES: Final[list[Case]] = [
    appends_are_read_back_in_order,
    a_vectored_write_of_many_buffers_is_complete,
    appends_overwrite_only_what_was_preallocated,
    reads_stop_at_the_end,
    an_empty_file_maps_to_nothing,
    a_taken_name_is_refused,
    a_missing_name_is_refused,
    a_link_is_a_second_name,
    a_rename_replaces,
    directories_are_created_with_their_parents,
    only_an_empty_directory_is_removed,
    a_mapping_outlives_its_name,
    chunks_are_read_whole_and_counted,
    a_lock_is_released,
    a_closed_handle_rejects_calls,
]
