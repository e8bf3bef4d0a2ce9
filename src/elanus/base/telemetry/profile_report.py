"""Prints a profile: as an indented tree for terminals and logs, and as a timeline for notebooks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape
from typing import Any, Final, NamedTuple

from elanus.base.limits import MIB
from elanus.base.telemetry.profile import Stage, breakdown

SIBLINGS_MAX: Final = 8
"""Of more siblings with one name, only the slowest are printed."""
SHARE_MIN: Final = 0.01
"""Stages with a smaller share of the time are left out of the summary."""
_WAITING: Final = ("call", "wait")


class _Line(NamedTuple):
    """A printed stage. `branch` is the drawing of the tree to its left."""

    branch: str
    stage: Stage


def _lines(one: Stage, branch: str = "", below: str = "") -> Iterator[_Line]:
    yield _Line(branch, one)
    children = _abridge(one.children)
    for position, child in enumerate(children):
        is_last = position == len(children) - 1
        yield from _lines(child, below + ("└─ " if is_last else "├─ "), below + ("   " if is_last else "│  "))


def _abridge(children: Sequence[Stage]) -> list[Stage]:
    """Return the stages in order, replacing all but the slowest of each name by one stage that sums them up."""
    hidden: dict[str, list[Stage]] = {}
    for name in dict.fromkeys(child.name for child in children):
        alike = sorted((child for child in children if child.name == name), key=lambda child: -child.duration_ms)
        if len(alike) > SIBLINGS_MAX:
            hidden[name] = alike[SIBLINGS_MAX - 1 :]
    left_out = {id(child) for rest in hidden.values() for child in rest}
    sums = [
        Stage(
            name=f"{len(rest)} more {name} stages",
            start_ms=min(child.start_ms for child in rest),
            duration_ms=sum(child.duration_ms for child in rest),
        )
        for name, rest in hidden.items()
    ]
    return sorted([child for child in children if id(child) not in left_out] + sums, key=lambda child: child.start_ms)


def _title(one: Stage) -> str:
    return f"{one.name} on {one.node}" if one.node else one.name


def _details(one: Stage) -> str:
    return ", ".join(_detail(name, value) for name, value in one.details.items() if value not in ({}, "", None))


def _detail(name: str, value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(_detail(*item) for item in value.items())
    if isinstance(value, bool):
        return name if value else f"not {name}"
    if name == "selectivity":
        return f"{name}={100 * value:.3g}%"
    return f"{name}={value}"


def _summary(profile: Stage) -> str:
    shares = {name: own_ms / profile.duration_ms for name, own_ms in breakdown(profile).items() if own_ms}
    parts = ", ".join(f"{name} {share:.0%}" for name, share in shares.items() if share >= SHARE_MIN)
    return f"Total {profile.duration_ms:.2f} ms" + (f": {parts}" if parts else "") + _summarize_store(profile)


def _summarize_store(profile: Stage) -> str:
    """Return a sentence on what all stages have fetched from the object store, or nothing."""
    request_count, size_bytes, hedge_count = (
        sum(one.details.get(name, 0) for one in profile.walk())
        for name in ("store_requests", "store_bytes", "store_hedges")
    )
    if not request_count:
        return ""
    hedges = f", and {hedge_count:,} more for late ones" if hedge_count else ""
    return f". Fetched {size_bytes / MIB:,.2f} MiB from the object store in {request_count:,} requests{hedges}"


def as_text(profile: Stage, advice: Sequence[str] = ()) -> str:
    """Return one line for each stage, then where the time went, then the advice."""
    lines = list(_lines(profile))
    width = max(len(line.branch + _title(line.stage)) for line in lines)
    rows = [
        f"{branch + _title(one):<{width}} {one.duration_ms:9.2f} ms  {_details(one)}".rstrip() for branch, one in lines
    ]
    return "\n".join([*rows, "", _summary(profile), *(f"Advice: {one}" for one in advice)])


def as_html(profile: Stage, advice: Sequence[str]) -> str:
    """Return a table with a bar for each stage. It has no scripts, and takes its text colour from the page."""
    cell, total_ms = "padding:1px 8px;text-align:left;vertical-align:middle", profile.duration_ms or 1.0
    rows = []
    for branch, one in _lines(profile):
        left = 100 * one.start_ms / total_ms
        width = min(100 * one.duration_ms / total_ms, 100 - left)
        colour = "#9aa4b2" if one.children or one.name in _WAITING else "#3b82f6"
        bar = f"margin-left:{left:.1f}%;width:{width:.1f}%;min-width:1px;height:10px;background:{colour}"
        rows.append(
            f'<tr style="background:none"><td style="{cell};white-space:pre;font-family:monospace">'
            f"{escape(branch + _title(one))}</td>"
            f'<td style="{cell};text-align:right;white-space:nowrap">{one.duration_ms:.2f} ms</td>'
            f'<td style="{cell};width:240px;min-width:160px"><div style="{bar}"></div></td>'
            f'<td style="{cell};opacity:.75">{escape(_details(one))}</td></tr>'
        )
    notes = [escape(_summary(profile)), *(f"<b>Advice:</b> {escape(one)}" for one in advice)]
    table = f'<table style="border-collapse:collapse;font-size:12px;table-layout:auto">{"".join(rows)}</table>'
    return f"<div>{table}{''.join(f'<p>{one}</p>' for one in notes)}</div>"
