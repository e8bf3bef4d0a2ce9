"""Programs that use the import paths and names of earlier releases keep working."""

import asyncio
import dataclasses
import importlib
import inspect
import sys

import pytest

from elanus.base.array_types import Ints32
from elanus.base.compat import AliasFinder
from elanus.wal.log import LogWriter


def test_old_names_lead_to_current_objects():
    from elanus.index.graph import Ints
    from elanus.nodes.proxy.ids import as_keys

    from elanus.objects.paths import OWNER
    from elanus.wal.log import Writer

    assert (Ints, OWNER, Writer) == (Ints32, "o", LogWriter)
    assert as_keys.__module__ == "elanus.rows.defaults"


def test_star_import_from_a_split_module_yields_its_parts():
    names = {}
    exec("from elanus.wire.frames import *", names)
    assert names["FrameKind"] is importlib.import_module("elanus.link.frames").FrameKind


def test_unknown_names_raise_as_usual():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("elanus.nodes.proxy.nothing")
    with pytest.raises(ImportError, match="nothing"):
        from elanus.nodes.proxy.plan import nothing  # noqa: F401


# --- the mechanism, on a module of its own ----------------------------------------------------------------------------
SAMPLE = """
import dataclasses, functools, typing

def scale(value, factor=2): return value * factor
async def fetch(key): return key
@functools.lru_cache
def cached(key): return key
def total(values): return sum(values)
def released_total(first, second=0): return total([int(first), second])

@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    position: int

class Pair(typing.NamedTuple):
    left: int

class Store:
    def read(self, key): return f"read {key}"
    def read_twice(self): return [self.read(1), self.read(2)]
    @classmethod
    def open(cls, directory): return directory
"""
TABLE = """
elanus.sample:Shelf Store
elanus.sample:scale(oldest) older
elanus.sample:scale(older) factor
elanus.sample:fetch(name) key
elanus.sample:cached(name) key
elanus.sample:total(0=str) elanus.sample:released_total
elanus.sample:Point(place) position
elanus.sample:Point.place position
elanus.sample:Pair(first) left
elanus.sample:Shelf.take(name) key
elanus.sample:Shelf.take read
elanus.sample:Store.open(folder) directory
elanus.sample:deleted(old) new
elanus.sample:Deleted.old new
elanus.gone:* elanus.sample
elanus.gone.child elanus.sample
"""


@pytest.fixture
def finder(tmp_path, monkeypatch):
    (tmp_path / "sample.py").write_text(SAMPLE)
    finder = AliasFinder(TABLE)
    monkeypatch.setattr("elanus.__path__", [*sys.modules["elanus"].__path__, str(tmp_path)])
    monkeypatch.setattr(sys, "meta_path", [finder, *sys.meta_path])
    yield finder
    del sys.modules["elanus.sample"], sys.modules["elanus"].sample


def test_old_keywords_reach_every_kind_of_callable(finder):
    sample = importlib.import_module("elanus.sample")
    assert sample.scale(2, oldest=3) == sample.scale(2, older=3) == sample.scale(2, factor=3) == 6
    assert inspect.iscoroutinefunction(sample.fetch)
    assert asyncio.run(sample.fetch(name=1)) == sample.cached(name=1) == sample.cached.cache_info().misses == 1
    assert dataclasses.replace(sample.Point(place=1), place=2).place == 2
    assert sample.Pair(first=1) == (1,)
    assert sample.Shelf().take(name=1) == "read 1"
    assert sample.Store.open(folder="d") == "d"


def test_modules_of_a_removed_package_import(finder):
    try:
        assert importlib.import_module("elanus.gone.child").scale is importlib.import_module("elanus.gone").scale
    finally:
        del sys.modules["elanus.gone.child"], sys.modules["elanus.gone"], sys.modules["elanus"].gone


def test_adapter_gets_only_the_calls_that_the_current_function_cannot_take(finder):
    total = importlib.import_module("elanus.sample").total
    assert total([1, 2]) == total(1, 2) == total(first=3) == total("3") == 3
    with pytest.raises(TypeError, match="unsupported operand"):
        total([1, None])


def test_subclass_may_override_a_method_by_its_old_name(finder):
    class Loud(importlib.import_module("elanus.sample").Shelf):
        def take(self, name):
            return super().take(name).upper()

    class Louder(Loud):
        def take(self, name):
            return super().take(name) + "!"

    assert Loud().read_twice() == ["READ 1", "READ 2"]
    assert Louder().read_twice() == ["READ 1!", "READ 2!"]


@pytest.mark.parametrize("is_imported", [False, True])
def test_call_aliases_can_be_suspended_and_restored(finder, is_imported):
    if is_imported:
        importlib.import_module("elanus.sample")
    finder.set_call_aliases(enabled=False)
    sample = importlib.import_module("elanus.sample")
    assert not hasattr(sample.scale, "__wrapped__")
    assert sample.Shelf().take(1) == "read 1"
    finder.set_call_aliases(enabled=True)
    assert sample.scale(2, older=3) == 6
