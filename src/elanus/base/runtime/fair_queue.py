"""A queue that shares time equally among accounts, and an account's time equally among its connections.

Both levels use start-time fair queueing. Each share counts the time that it was served, and the share that has had the
least goes next. One that was idle starts at the count of the share that went last, so idleness earns no credit. An
item's cost is not known in advance: `pop` charges an estimate, and `settle` corrects it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from heapq import heappop, heappush, heapreplace
from itertools import count
from math import inf
from typing import Final, Generic, TypeVar

T = TypeVar("T")
S = TypeVar("S", bound="_Share")

FIRST_COST_S: Final = 0.0005
"""The estimate for a connection without a measurement."""
COST_MIN_S: Final = 0.00002
SMOOTHING: Final = 0.25
IDLE_FLOWS_MAX: Final = 4096
"""Beyond this number, the queue forgets the estimates and the debts of the flows that have nothing waiting."""


class _Share:
    __slots__ = ("served_s", "used_s")

    def __init__(self) -> None:
        self.served_s = 0.0
        self.used_s = 0.0
        """The measured time since `FairQueue.reset_usage`."""


class _Rotation(Generic[S]):
    """The shares that have something waiting, by the time that they were served."""

    __slots__ = ("_floor_s", "_order", "heap")

    def __init__(self) -> None:
        self.heap: list[tuple[float, int, S]] = []
        self._floor_s = 0.0
        self._order = count()

    def add(self, share: S) -> None:
        share.served_s = max(share.served_s, self._floor_s)
        heappush(self.heap, (share.served_s, next(self._order), share))

    def find_next(self) -> S:
        """Return the share that has had the least time, and leave it on top of the heap."""
        while True:
            served_s, _, share = self.heap[0]
            if served_s >= share.served_s:
                self._floor_s = max(self._floor_s, share.served_s)
                return share
            heapreplace(self.heap, (share.served_s, next(self._order), share))


class _Account(_Share, Generic[T]):
    __slots__ = ("flows",)

    def __init__(self) -> None:
        super().__init__()
        self.flows: _Rotation[Flow[T]] = _Rotation()


class Flow(_Share, Generic[T]):
    """The items of one account on one connection, oldest first."""

    __slots__ = ("account", "cost_s", "patience_s", "refused_s", "waiting")

    def __init__(self, account: _Account[T]) -> None:
        super().__init__()
        self.account = account
        self.cost_s = FIRST_COST_S
        self.refused_s = -inf
        self.patience_s = 0.0
        """When the queue's owner last refused one of the items, and how long that one was allowed to wait."""
        self.waiting: deque[T] = deque()

    def settle(self, estimate_s: float, used_s: float | None) -> None:
        """Replace the estimate that `pop` charged by the time that the item used; None if it did not run."""
        charged_s = max(used_s or 0.0, COST_MIN_S)
        if used_s is not None:
            self.cost_s += SMOOTHING * (charged_s - self.cost_s)
        for share in (self, self.account):
            share.served_s += charged_s - estimate_s
            share.used_s += charged_s


class FairQueue(Generic[T]):
    """Waiting items. Not thread-safe."""

    def __init__(self) -> None:
        self.length = 0
        self._accounts: dict[Hashable, _Account[T]] = {}
        self._flows: dict[tuple[Hashable, Hashable], Flow[T]] = {}
        self._rotation: _Rotation[_Account[T]] = _Rotation()

    def push(self, account_key: Hashable, connection_key: Hashable, item: T) -> None:
        flow = self._flows.get((account_key, connection_key)) or self._add_flow(account_key, connection_key)
        if not flow.waiting:
            if not flow.account.flows.heap:
                self._rotation.add(flow.account)
            flow.account.flows.add(flow)
        flow.waiting.append(item)
        self.length += 1

    def pop(self, choose: Callable[[Flow[T]], int] = lambda _: 0) -> tuple[T, Flow[T], float]:
        """Return the next item, its flow, and the estimate that the flow was charged. The queue must not be empty.

        `choose` returns the position of the next flow's item, near either end.
        """
        account = self._rotation.find_next()
        flow = account.flows.find_next()
        position = choose(flow)
        item = flow.waiting[position]
        del flow.waiting[position]
        self.length -= 1
        flow.served_s += flow.cost_s
        account.served_s += flow.cost_s
        if not flow.waiting:
            heappop(account.flows.heap)
            if not account.flows.heap:
                heappop(self._rotation.heap)
        return item, flow, flow.cost_s

    def find_busiest(self) -> tuple[Hashable, Hashable, float] | None:
        """Return the account that has used the most time, its busiest connection, and its part of all time."""
        total_s = sum(account.used_s for account in self._accounts.values())
        if not total_s:
            return None
        key = max(self._flows, key=lambda key: (self._flows[key].account.used_s, self._flows[key].used_s))
        return *key, self._flows[key].account.used_s / total_s

    def reset_usage(self) -> None:
        for flow in self._flows.values():
            flow.used_s = flow.account.used_s = 0.0

    def _add_flow(self, account_key: Hashable, connection_key: Hashable) -> Flow[T]:
        if len(self._flows) >= IDLE_FLOWS_MAX + self.length:
            self._flows = {key: flow for key, flow in self._flows.items() if flow.waiting}
            self._accounts = {key: account for key, account in self._accounts.items() if account.flows.heap}
        account = self._accounts.get(account_key)
        if account is None:
            account = self._accounts[account_key] = _Account()
        flow = self._flows[account_key, connection_key] = Flow(account)
        return flow
