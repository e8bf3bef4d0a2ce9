"""The keyed queue: order, one turn at a time, timers, and state."""

import asyncio
import random

import pytest

from elanus.base.runtime.keyed_queue import KeyedQueue
from elanus.base.runtime.tasks import LoopTasks
from elanus.testing.fakes.virtual_time import VirtualLoop


def test_keys_come_once_and_in_order() -> None:
    queue = KeyedQueue(lambda: 0.0, list)
    for key in (1, 2, 1, 3):
        queue.add(key)
    queue.add(3, is_first=True)
    assert queue.take(2) == [3, 1]
    queue.add(1)
    assert queue.take() == [2]
    queue.release(1)
    assert queue.take() == [1]


def test_the_earliest_timer_counts_and_a_turn_cancels_it() -> None:
    now_s = 0.0
    queue = KeyedQueue(lambda: now_s, list)
    for key, due_s in ((1, 5), (1, 2), (1, 9), (2, 3), (3, 4)):
        queue.add_at(key, due_s)
    queue.add(2)
    queue.state(3).append("known")
    queue.forget(3)
    assert queue.take() == [2] and not queue.states
    queue.release(2)
    now_s = 2.0
    assert queue.take() == [1]
    queue.release(1)
    now_s = 10.0
    assert queue.take() == [] and not queue.is_busy


@pytest.mark.parametrize("seed", range(5))
def test_every_request_gets_a_later_turn_within_the_limit(seed: int) -> None:
    rng = random.Random(seed)
    requested_s: dict[int, float] = {}
    running: set[int] = set()

    async def main() -> None:
        now_s = asyncio.get_running_loop().time
        tasks, queue = LoopTasks(lambda _, error: failures.append(error)), KeyedQueue(now_s, list)

        async def step(key: int) -> None:
            assert key not in running and len(running) < 3
            requested_s.pop(key, None)
            running.add(key)
            await asyncio.sleep(rng.random())
            running.remove(key)

        tasks.spawn(queue.run(tasks, "turn", step, 3), name="queue")
        for _ in range(300):
            key = rng.randrange(8)
            requested_s[key] = now_s()
            if rng.random() < 0.5:
                queue.add(key)
            else:
                queue.add_at(key, now_s() + rng.random())
            await asyncio.sleep(rng.random() / 4)
        await asyncio.sleep(10)
        await tasks.cancel_all()

    failures: list[BaseException] = []
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
    assert not failures and not requested_s
