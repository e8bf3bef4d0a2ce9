"""Names of backups."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from elanus.meta.backup_manifest import BackupManifest, backup_key, backup_name, parse_backup_key
from elanus.model.timestamp import compose

MS = st.integers(1_600_000_000_000, 1_600_000_003_000)
TOKENS = st.text("0123456789abcdef", min_size=8, max_size=32)


@given(st.lists(MS, min_size=2, max_size=2, unique=True), TOKENS, TOKENS)
def test_backup_names_sort_by_time(times_ms: list[int], one: str, other: str) -> None:
    older, newer = (BackupManifest(timestamp=compose(at_ms, 0)) for at_ms in sorted(times_ms))
    assert backup_name(older, one) < backup_name(newer, other)
    assert parse_backup_key(backup_key(backup_name(newer, one))) == backup_name(newer, one)
