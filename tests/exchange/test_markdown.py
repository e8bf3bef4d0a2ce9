"""Markdown is stored as what it says: front matter, HTML blocks and tables."""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest

from elanus.exchange.documents.extraction import read_document
from tests.exchange.test_passages import BUDGET, body_of, paragraph, passages_of

CASES = {
    "yaml": (
        "---\ntitle: Kite\nlayout: post\naliases:\n  - Glede\n  - Hawk\ntags: [bird, 7]\n"
        "description: It\n  flies\n---\nText",
        [(5, "Kite\n\nGlede, Hawk\nbird, 7\nIt flies"), (11, "Kite\n\nText")],
    ),
    "toml": (
        '+++\ntitle = "Kite"\nweight = 3\ndescription = "It flies"\n[taxonomies]\ntags = ["bird"]\n+++\n\nText',
        [(4, "Kite\n\nIt flies\nbird"), (9, "Kite\n\nText")],
    ),
    "title from the heading": ("---\ntags: bird\n---\n# Kite\nText", [(2, "Kite\n\nbird"), (5, "Kite\n\nText")]),
    "only a title": ('+++\ntitle = "Kite"\n+++\n', [(2, "Kite\n\nKite")]),
    "empty values": ("---\ntags:\naliases: [[a], {b: c}]\ndescription: null\n---\nText", [(6, "a\n\nText")]),
    "no toml": ("+++\nNews\n+++", [(1, "a\n\n+++\nNews\n+++")]),
    "block": ('\n<div class="x">\n<p>A &amp; <a href="u">B</a></p><p>C</p>\n</div>', [(3, "a\n\nA & B C")]),
    "heading": ("<!-- a\nb -->\n<h1 id=x>Kite</h1>\n\nText", [(5, "Kite\n\nText")]),
    "halves": ("<details>\n<summary>More</summary>\n\n*Text*\n\n</details>", [(2, "a\n\nMore\n\n*Text*")]),
    "component": ('<Note title="Care">\n- one\n- two\n</Note>', [(1, "a\n\nCare\n- one\n- two")]),
    "image": ('<p><img src="x.png" alt="A kite"></p>', [(1, "a\n\nA kite")]),
    "navigation": ("<nav><ul><li>Home</li></ul></nav>", [(1, "a\n\nHome")]),
    "in a list": ("- <div>One\n  two</div>", [(1, "a\n\n- One\n  two")]),
    "code": ("```\n<div>\n```\n\n    <p>x</p>", [(1, "a\n\n```\n<div>\n```\n\n    <p>x</p>")]),
    "unclosed": ("<script> is a tag.\n\nText", [(1, "a\n\n<script> is a tag.\n\nText")]),
    "code span": ("<div>\nRun `tool <file>`\n</div>", [(2, "a\n\nRun `tool <file>`")]),
    "autolinks": ("<br>\n<https://a.org/b> <c@d.org>", [(2, "a\n\n<https://a.org/b> <c@d.org>")]),
    "comparison": ("<div>if a<b then stop</div>", [(1, "a\n\nif a<b then stop")]),
    "instruction": ("<?php echo 1; ?>", [(1, "a\n\n<?php echo 1; ?>")]),
    "marked section": ("<div><![a b]> c</div>", [(1, "a\n\n<![a b]> c")]),
    "tildes": ("<div>\n~~~\n<b>\n~~~", [(1, "a\n\n<div>\n~~~\n<b>\n~~~")]),
    "code in a table": ("<table><td>\n\n```\nVec<T>\n```\n\n</td></table>", [(3, "a\n\n```\nVec<T>\n```")]),
    "properties": ('<Field path="key" icon="x" cols={2}>\nText\n</Field>', [(1, "a\n\nkey\nText")]),
    "cut tag": ("<div is how it begins\nand ends", [(1, "a\n\n<div is how it begins\nand ends")]),
}


@pytest.mark.parametrize("name", CASES)
def test_passages_and_their_lines(tmp_path: Path, name: str) -> None:
    text, expected = CASES[name]
    assert [(passage.line, passage.text) for passage in passages_of(tmp_path / "a.md", text)] == expected


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_html", [False, True])
def test_each_passage_of_a_table_has_its_header_and_its_line(tmp_path: Path, seed: int, is_html: bool) -> None:
    rng = random.Random(seed)
    rows = [(f"w{number}x", paragraph(rng, rng.choice([1, 1, 30]))) for number in range(40)]
    table = "| Name | Text |\n|:--|--:|\n" + "\n".join(f"| {name} | {text} |" for name, text in rows)
    if is_html:
        cells = "".join(f"\n    <tr><td>{name}</td><td>{text}</td></tr>\n" for name, text in rows)
        table = f"<table>\n<tr><th>Name</th><th>Text</th></tr>\n{cells}</table>"
    text = f"{table}\n\n## After\n\nA | b"
    *passages, last = passages_of(tmp_path / "a.md", text)
    lines, words = text.split("\n"), re.compile(r"[wW]\d+x")
    assert (last.line, body_of(last)) == (len(lines), "A | b")
    assert words.findall(" ".join(map(body_of, passages))) == words.findall(text)
    for passage in passages:
        assert body_of(passage).startswith("| Name | Text |\n") and "<" not in passage.text
        assert BUDGET.size(passage.text) <= BUDGET.capacity
    for passage in passages[1:]:
        assert words.findall(passage.text)[0] in lines[passage.line - 1]


def test_rows_of_numbers_in_an_html_table_have_their_lines(tmp_path: Path) -> None:
    cells = "".join(f"<tr><td>{number}</td><td>0.5</td></tr>\n" for number in range(2, 99))
    _, *passages = passages_of(tmp_path / "a.md", f"<table><tr><th>Line</th><th>Share</th></tr>\n{cells}</table>")
    assert passages and all(
        body_of(passage).startswith(f"| Line | Share |\n| {passage.line} |") for passage in passages
    )


RECIPE = """---
title: Lentil soup
layout: recipe page
author: Jane Doe
image: /images/lentil soup/large.png
date: 2024-01-02 10:00:00 +0100
ingredients: &all
- red lentils
- a spoon of cumin
- salt
steps:
  - {text: Simmer until it thickens., again: *all}
---
"""


@pytest.mark.parametrize("body", ["", "Enjoy it hot."])
def test_front_matter_with_more_prose_than_the_body_is_content(tmp_path: Path, body: str) -> None:
    (path := tmp_path / "soup.md").write_text(RECIPE + body)
    document = read_document(path)
    expected = [("red lentils", 8), ("a spoon of cumin", 9), ("salt", 10), ("Simmer until it thickens.", 12)]
    assert document.front_content in document.sections and document.front_content.lines == expected
    assert not document.unread_keys


def test_less_prose_in_front_matter_is_named(tmp_path: Path) -> None:
    (path := tmp_path / "soup.md").write_text(RECIPE + "This soup is good in winter. " * 3)
    document = read_document(path)
    assert document.unread_keys == ("ingredients", "steps") and "cumin" not in str(document.sections)
