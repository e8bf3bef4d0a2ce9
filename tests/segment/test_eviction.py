"""Eviction policy: frequently used files stay resident, even during large scans."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.segment.cache.eviction import IDLE_S, Rank, choose_victim
from elanus.segment.cache.files import Usage


@dataclass(eq=False)
class File:
    """A cached file."""

    collection_id: int
    size_bytes: int = 10
    usage: Usage = field(default_factory=lambda: Usage(0.0))
    rank: Rank = Rank.SCANNED


class Disk:
    """Simulates a cache whose files are accessed one at a time."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.near: list[File] = []
        self.now_s = 0.0
        self.hits: Counter[int] = Counter()

    def ask(self, files: Iterable[File], pause_s: float = 0.01) -> None:
        for file in files:
            self.now_s += pause_s
            if file in self.near:
                self.hits[file.collection_id] += 1
            else:
                while sum(one.size_bytes for one in self.near) + file.size_bytes > self.bytes_max:
                    leaving = choose_victim(self.near, lambda _: True, self.now_s)
                    assert leaving is not None
                    self.near.remove(leaving)
                self.near.append(file)
            file.usage.note(self.now_s)


@pytest.mark.parametrize("pause_s", [0.001, 1.0])
def test_a_collection_that_does_not_fit_keeps_most_of_what_fits(pause_s: float) -> None:
    disk, files = Disk(100), [File(1) for _ in range(40)]
    for _ in range(30):
        disk.ask(files, pause_s)
    assert disk.hits[1] >= 29 * 9, "all but one place of ten are hits in every round"


def test_frequently_used_files_replace_scanned_ones() -> None:
    disk, files = Disk(100), [File(1) for _ in range(40)]
    disk.ask(files * 3)
    often = files[20:25]
    for _ in range(50):
        disk.ask(often)
    before = disk.hits[1]
    for _ in range(10):
        disk.ask(files)
        disk.ask(often * 10)
    assert disk.hits[1] - before >= 10 * (5 + 50)


@pytest.mark.extended
def test_a_large_collection_does_not_push_out_small_ones() -> None:
    disk, large = Disk(1000), [File(0) for _ in range(400)]
    small = [File(number) for number in range(1, 21)]
    disk.ask(small)
    for _ in range(10):
        disk.ask(large * 3)
        disk.ask(small)
    assert all(disk.hits[number] == 10 for number in range(1, 21))


def test_long_idle_files_are_evicted_first() -> None:
    disk = Disk(100)
    forgotten, used = File(1), [File(2) for _ in range(9)]
    disk.ask([forgotten, *used])
    disk.now_s += IDLE_S
    disk.ask(used)
    disk.ask([File(2)])
    assert forgotten not in disk.near and len(disk.near) == 10


def list_victims(files: list[File], bytes_max: int) -> list[File]:
    """Return the files in the order in which they leave."""
    victims: list[File] = []
    while victim := choose_victim(files, lambda _: True, 0.0, rank_of=lambda file: file.rank, bytes_max=bytes_max):
        victims.append(victim)
        files = [file for file in files if file is not victim]
    return victims


def test_files_leave_by_rank_unless_they_are_much_colder_or_blocks_exceed_their_share() -> None:
    files = [File(1, rank=rank) for rank in (Rank.GRAPH, Rank.VECTORS, Rank.CODES, Rank.BLOCKS, Rank.SCANNED)]
    for file in files:
        file.usage.note(0.0, 10)
    assert [file.rank for file in list_victims(files, 100)] == sorted(Rank)
    assert list_victims(files, 99)[0].rank is Rank.BLOCKS
    cold = File(1, rank=Rank.CODES)
    assert list_victims([cold, *files], 100)[0] is cold
    small = File(2, rank=Rank.VECTORS)
    assert list_victims([*files, small], 100).index(small) >= len(files) - 1


@given(
    st.lists(
        st.tuples(st.integers(1, 3), st.integers(1, 50), st.booleans(), st.integers(0, 2000)), min_size=1, max_size=12
    )
)
def test_a_victim_is_found_whenever_any_file_is_evictable(drawn: list[tuple[int, int, bool, int]]) -> None:
    files = [File(collection_id, size, Usage(float(last_s))) for collection_id, size, _, last_s in drawn]
    free = [file for file, (_, _, may, _) in zip(files, drawn, strict=True) if may]
    found = choose_victim(files, lambda file: file in free, 2000.0)
    assert (found in free) if free else found is None
