"""Shared by the models: breadth-first search for the shortest history that violates an invariant, and its report."""

from __future__ import annotations

import gc
import math
import sys
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from dataclasses import fields
from typing import Any

Found = tuple[int, str, list[str]]
"""(states visited, the violation or 'limit' or '', the steps that led there)"""


def search[State: Hashable](
    start: State,
    steps: Callable[[State], Iterable[tuple[str, State]]],
    broken: Callable[[State], str],
    states_max: float = math.inf,
) -> Found:
    """Visit reachable states breadth first until one violates an invariant.

    The garbage collector is off meanwhile, because all states live until the end.
    """
    collects = gc.isenabled()
    gc.disable()
    try:
        return _search(start, steps, broken, states_max)
    finally:
        if collects:
            gc.enable()


def _search[State: Hashable](
    start: State,
    steps: Callable[[State], Iterable[tuple[str, State]]],
    broken: Callable[[State], str],
    states_max: float,
) -> Found:
    came: dict[State, tuple[str, State] | None] = {start: None}
    queue = deque([start])
    visited = 0
    while queue:
        state = queue.popleft()
        visited += 1
        if wrong := broken(state):
            return visited, wrong, _path(came, state)
        if visited > states_max:
            return visited, "limit", []
        for label, following in steps(state):
            step = (label, state)
            if came.setdefault(following, step) is step:  # One lookup: hashes of states are not cached.
                queue.append(following)
    return visited, "", []


def _path[State: Hashable](came: dict[State, tuple[str, State] | None], state: State) -> list[str]:
    labels = []
    while (step := came[state]) is not None:
        labels.append(step[0])
        state = step[1]
    return labels[::-1]


def first_broken[Bounds](explore: Callable[[Bounds], Found], smallest: Iterable[Bounds]) -> Found:
    """Return the result for the first bounds that show a violation, or for the last bounds."""
    for bounds in smallest:
        found = explore(bounds)
        if found[1]:
            break
    return found


def report[Bounds](
    rules: Any, breaks: Callable[[str], Found], holds: Callable[[Bounds], Found], wide: Iterable[Bounds]
) -> None:
    """Print a counterexample for each omitted rule, then check all rules together."""
    for rule in fields(rules):
        visited, wrong, labels = breaks(rule.name)
        print(f"\n== without {rule.name}: {wrong or 'nothing breaks'} ({visited} states)")
        for number, label in enumerate(labels, 1):
            print(f"   {number}. {label}")
        sys.stdout.flush()
    for bounds in wide:
        visited, wrong, _ = holds(bounds)
        print(f"\n== all rules, {bounds}: {wrong or 'nothing breaks'} ({visited} states)")
        sys.stdout.flush()
