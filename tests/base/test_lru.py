"""The bounded cache, against a list that models it."""

import random
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from elanus.base.lru import LruCache
from elanus.base.process.memory_budget import RECLAIM_SHARE, Consumer, MemoryBudget


@pytest.mark.parametrize("seed", range(10))
def test_cache_agrees_with_a_list_in_order_of_use(seed):
    rng = random.Random(seed)
    entries_max, bytes_max = rng.choice([0, 1, 5, 99]), rng.choice([10, 40, 999])
    evicted, expected_evicted = [], []
    cache = LruCache(entries_max, bytes_max=bytes_max, on_evict=lambda *entry: evicted.append(entry))
    model = []  # (key, value, size), least recently used first

    def shrink_to(limit):
        while len(model) > entries_max or sum(size for *_, size in model) > limit:
            expected_evicted.append(model.pop(0)[:2])

    for value in range(300):
        key, size = rng.randrange(12), rng.choice([0, 1, 7, 20])
        entry = next((one for one in model if one[0] == key), None)
        others = [one for one in model if one is not entry]
        operation = rng.choices(["put", "get", "peek", "pop", "evict", "clear"], [40, 20, 10, 5, 5, 1])[0]
        if operation == "put":
            assert cache.put(key, value, size) == value
            model = others
            if size > bytes_max:
                expected_evicted.append((key, value))
            else:
                model.append((key, value, size))
                shrink_to(bytes_max)
        elif operation == "evict":
            before = cache.nbytes
            shrink_to(max(before - size, 0))
            assert cache.evict(size) == before - cache.nbytes
        elif operation == "clear":
            cache.clear()
            model = []
        else:
            assert (key in cache) == (entry is not None)
            assert getattr(cache, operation)(key) == (entry and entry[1])
            if entry and operation != "peek":
                model = [*others, entry] if operation == "get" else others
        assert cache.items() == [one[:2] for one in model]
        assert (len(cache), cache.nbytes) == (len(model), sum(size for *_, size in model))
        assert evicted == expected_evicted


def test_budget_counts_the_cache_and_evicts_from_it():
    budget = MemoryBudget(1000)
    cache = LruCache(bytes_max=5000, budget=budget)
    for key in range(9):
        cache.put(key, "value", 100)
    assert budget.held_bytes(Consumer.CACHES) == 900
    budget.start_reclaim()
    assert cache.nbytes == RECLAIM_SHARE * 1000
    assert [key for key, _ in cache.items()] == list(range(2, 9))


def test_threads_leave_the_size_exact():
    cache = LruCache(bytes_max=20)

    def use(seed):
        rng = random.Random(seed)
        for _ in range(3000):
            key = rng.randrange(1, 10)
            assert (cache.get(key) or cache.put(key, key, key)) == key

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(use, range(4)))
    finally:
        sys.setswitchinterval(interval)
    assert cache.nbytes == sum(key for key, _ in cache.items()) <= 20
