"""The tables that commands print."""

from __future__ import annotations

import pytest

from elanus.app.commands.terminal import table


def test_columns_align_by_their_width_on_the_terminal() -> None:
    rows = [("黑翅鸢", "1"), ("cafe\u0301", "2"), ("🦉", "3"), ("a\nb", "4")]
    assert table(("name", "id"), rows).splitlines() == [
        "name    id",
        "黑翅鸢  1",
        "cafe\u0301    2",
        "🦉      3",
        "a\\nb    4",
    ]


@pytest.mark.parametrize(
    "text", ["[bold]kite[/bold] [/] :owl: \\[x]", "a long line " * 100 + "ends"], ids=["markup", "long"]
)
def test_a_cell_is_neither_interpreted_nor_cut(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    assert table(("text", "id"), [(text, "1")]) == f"{'text':<{len(text)}}  id\n{text}  1\n"


def test_a_table_without_rows_has_no_header() -> None:
    assert table(("name",), []) == table((), []) == ""
