"""A queue in which accounts take turns item by item, and so do the connections of each.

Costs do not affect the order: a debt for one expensive item would lock its connection out. They are measured only to
estimate how many items fit into a period, and to name the busiest account.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from math import inf
from typing import Final

FIRST_COST_S: Final = 0.0005
"""The estimate for a connection without a measurement."""
COST_MIN_S: Final = 0.00002
SMOOTHING: Final = 0.25
IDLE_FLOWS_MAX: Final = 4096
"""Beyond this number, the queue forgets the estimates of the flows that have nothing waiting."""


class _Share:
    __slots__ = ("used_s",)

    def __init__(self) -> None:
        self.used_s = 0.0
        """The measured time since `FairQueue.reset_usage`."""


class _Account[T](_Share):
    __slots__ = ("flows",)

    def __init__(self) -> None:
        super().__init__()
        self.flows: deque[Flow[T]] = deque()


class Flow[T](_Share):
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

    def record_usage(self, used_s: float | None, shared_s: float = 0.0) -> None:
        """Record the time that an item used; None if it did not run.

        `shared_s` is its part of work that several items did together. It is charged, but left out of the estimate.
        """
        cost_s = max(used_s or 0.0, COST_MIN_S)
        if shared_s:  # The estimate may still be that of an item that did all the work alone.
            self.cost_s = cost_s
        elif used_s is not None:
            self.cost_s += SMOOTHING * (cost_s - self.cost_s)
        self.used_s += cost_s + shared_s
        self.account.used_s += cost_s + shared_s


class FairQueue[T]:
    """Waiting items. Not thread-safe."""

    def __init__(self) -> None:
        self.length = 0
        self._accounts: dict[Hashable, _Account[T]] = {}
        self._flows: dict[tuple[Hashable, Hashable], Flow[T]] = {}
        self._rotation: deque[_Account[T]] = deque()

    def push(self, account_key: Hashable, connection_key: Hashable, item: T) -> None:
        flow = self._flows.get((account_key, connection_key)) or self._add_flow(account_key, connection_key)
        if not flow.waiting:
            if not flow.account.flows:
                self._rotation.append(flow.account)
            flow.account.flows.append(flow)
        flow.waiting.append(item)
        self.length += 1

    def pop(self, choose: Callable[[Flow[T]], int] = lambda _: 0) -> tuple[T, Flow[T], float]:
        """Return the next item, its flow, and its estimated cost. The queue must not be empty.

        `choose` returns the position of the next flow's item.
        """
        account = self._rotation.popleft()
        flow = account.flows.popleft()
        position = choose(flow)
        item = flow.waiting[position]
        del flow.waiting[position]
        self.length -= 1
        if flow.waiting:
            account.flows.append(flow)
        if account.flows:
            self._rotation.append(account)
        return item, flow, flow.cost_s

    def repeat_turn(self, flow: Flow[T]) -> None:
        """Let the flow that `pop` has just returned go next again. It must have another item."""
        flow.account.flows.rotate()
        self._rotation.rotate()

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
            self._accounts = {key: account for key, account in self._accounts.items() if account.flows}
        account = self._accounts.get(account_key)
        if account is None:
            account = self._accounts[account_key] = _Account()
        flow = self._flows[account_key, connection_key] = Flow(account)
        return flow
