"""Documents become passages: nothing is lost, each fits and knows its source, and an edit changes few of them."""

from __future__ import annotations

import base64
import random
import re
import unicodedata
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pypdf
import pypdfium2
import pytest
from tools.tiny_models import POSITIONS, write_lookup
from tools.tiny_pdf import write_pdf

from elanus.exchange.documents import extraction, sections
from elanus.exchange.documents.extraction import read_document
from elanus.exchange.documents.passages import Passage, split_section
from elanus.exchange.documents.token_budget import TokenBudget, load_budget
from elanus.exchange.documents.web_pages import convert_html
from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.text_encodings import UndecodableError
from elanus.exchange.schema.proposal import MODEL
from elanus.functions.encoders.model_files import fetch_model
from elanus.functions.encoders.tokenizer import load_tokenizer

# A line end counts, as it does for byte-pair encodings.
BUDGET = TokenBudget(120, lambda texts: [len(re.findall(r"[a-z0-9]+|\S|\n", text)) for text in texts])


def passages_of(path: Path, content: str | bytes | None = None, budget: TokenBudget = BUDGET) -> list[Passage]:
    if content is not None:
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return [passage for section in read_document(path).sections for passage in split_section(section, budget)]


def body_of(passage: Passage) -> str:
    return passage.text.removeprefix(passage.heading).strip()


def paragraph(rng: random.Random, sentences_max: int = 4) -> str:
    sentences = (
        " ".join(f"w{rng.randrange(10**9)}x" for _ in range(rng.randint(3, 14))) + "xx."
        for _ in range(rng.randint(1, sentences_max))
    )
    return " ".join(sentence.capitalize() for sentence in sentences)


@pytest.mark.parametrize("seed", range(10))
def test_every_word_is_in_one_passage_that_fits_and_has_its_line(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    kinds = (
        lambda: paragraph(rng),
        lambda: paragraph(rng, 40),
        lambda: paragraph(rng, 40).replace(".", ""),
        lambda: "\n".join(f"| {paragraph(rng, 1)} |" for _ in range(rng.randint(1, 30))),
        lambda: "```\n" + "\n".join(f"# {paragraph(rng, 1)}" for _ in range(rng.randint(1, 30))) + "\n```",
        lambda: f"{'#' * rng.randint(1, 4)} title {rng.randrange(99)}",
        lambda: f"## {paragraph(rng, 1).split()[0]}{' long' * 200}",
        lambda: f"## a{' long' * 35}",
        lambda: "水" * rng.randint(1, 900),
    )
    text = "\n\n".join(rng.choice(kinds)() for _ in range(40))
    passages = passages_of(tmp_path / "a.md", text)
    assert max(BUDGET.size(passage.text) for passage in passages) <= BUDGET.capacity
    words = re.compile(r"[wW]\d+x|水")
    assert Counter(words.findall(" ".join(map(body_of, passages)))) == Counter(words.findall(text))
    lines = text.split("\n")
    for passage in passages:
        assert body_of(passage)
        if "long" not in passage.heading:
            assert body_of(passage).split("\n")[0] in lines[passage.line - 1]


@pytest.mark.parametrize("separator", ["\n\n", "\n", " "])
def test_new_paragraph_changes_few_passages_of_a_long_text(tmp_path: Path, separator: str) -> None:
    rng = random.Random(1)
    paragraphs = [paragraph(rng) for _ in range(100)]
    before = {passage.text for passage in passages_of(tmp_path / "a.txt", separator.join(paragraphs))}
    assert len(before) > 20
    for position in range(0, 100, 10):
        text = separator.join([*paragraphs[:position], paragraph(rng), *paragraphs[position:]])
        assert 1 <= len({passage.text for passage in passages_of(tmp_path / "a.txt", text)} - before) <= 5


def test_markdown_headings(tmp_path: Path) -> None:
    text = (
        "---\ntitle: Manual\n---\n# Kettle\n\n## Care\n\nDescale it.\n\n```sh\n# no heading\n```\n\n## Empty\n\n"
        "Errors\n------\nE42 is dry. ![x](data:image/png;base64,AAAA+/==)\n"
    )
    assert passages_of(tmp_path / "a.md", text) == [
        Passage(
            "Manual > Kettle > Care\n\nDescale it.\n\n```sh\n# no heading\n```\n\n## Empty",
            "Manual > Kettle > Care",
            None,
            8,
        ),
        Passage("Manual > Kettle > Errors\n\nE42 is dry. ![x]()", "Manual > Kettle > Errors", None, 18),
    ]


@pytest.mark.parametrize(
    ("html", "text"),
    [
        ("<p>a &lt; b, &amp;copy; [x](y), `ls`</p>", "a < b, &copy; [x](y), `ls`"),
        ("<p>&lt;pre-release&gt; is optional</p>", "<pre-release> is optional"),
        ("<p>Type ``` or ~~~ first</p>", "Type ``` or ~~~ first"),
        ("<p>~/a <code>\\&lt;word\\[</code> ~/b &lt;b&gt;</p>", "~/a `\\<word\\[` ~/b <b>"),
        ("<pre>grep '\\&lt;a\\[' `x`</pre><p>&lt;b&gt;</p>", "```\ngrep '\\<a\\[' `x`\n```\n\n<b>"),
    ],
)
def test_html_gains_no_backslashes_and_its_code_loses_none(tmp_path: Path, html: str, text: str) -> None:
    assert [passage.text for passage in passages_of(tmp_path / "a.html", html)] == [f"a\n\n{text}"]


@pytest.mark.parametrize("fence", ["~~~", "```", "```python", "~~~~~"])
def test_a_paragraph_of_html_opens_no_code_block(tmp_path: Path, fence: str) -> None:
    html = f"<h1>Notes</h1><p>{fence}</p><h2>Install</h2><p>Run it &lt;now&gt;.</p>"
    assert passages_of(tmp_path / "a.html", html)[-1][:2] == ("Notes > Install\n\nRun it <now>.", "Notes > Install")


@pytest.mark.parametrize("tag", ["?php", "!-- note", "pre&gt;", "SCRIPT src=a.js&gt;", "style", "textarea&gt;"])
def test_a_tag_that_is_text_takes_no_later_heading(tmp_path: Path, tag: str) -> None:
    html = f"<h1>Notes</h1><p>Write:<br>&lt;{tag}<br>and more</p><h2>Install</h2><p>Run it &lt;now&gt;.</p>"
    assert passages_of(tmp_path / "a.html", html)[-1][:2] == ("Notes > Install\n\nRun it <now>.", "Notes > Install")


def test_the_older_converters_output_stays_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """Version 3, which Macs get, returns this Markdown for this page."""
    html, markdown = "<p>Press `. Run <code>grep '\\['</code>.</p>", "Press `. Run `grep '\\['`.\n"
    monkeypatch.setattr("html_to_markdown.__version__", "3.20.0")
    monkeypatch.setattr("html_to_markdown.convert", lambda *_: SimpleNamespace(content=markdown, warnings=[]))
    assert convert_html(html) == markdown


def test_html_has_its_text_and_source_lines(tmp_path: Path) -> None:
    html = """<html><head><title>Returns</title><style>p {}</style>
<script>const shown = "You can send";</script></head>
<body><nav><a href="/">Home</a></nav><header><h1>Returns</h1></header>
<form><p>You can <a href="https://example.org/x">send</a> any &lt;item&gt; <b>back</b>.</p></form>
<h2>Refunds</h2>


<p># 1: they take five days.</p></body></html>"""
    first, second = passages_of(tmp_path / "a.html", html)
    assert first == Passage("Returns\n\nYou can send any <item> back.", "Returns", None, 4)
    assert (second.heading, second.line) == ("Returns > Refunds", 8) and "five days" in second.text


def test_pdf_has_pages_and_bookmarks(tmp_path: Path) -> None:
    pages = [["Manual", "1 Care", "Descale it monthly."], [], ["Rinse it twice.", "2 Errors", "E42 means dry."]]
    write_pdf(tmp_path / "a.pdf", [*pages[:2], ["Use vinegar for that. " * 4, *pages[2]]], {"Care": 0, "Errors": 2})
    passages = passages_of(tmp_path / "a.pdf")
    assert [(passage.heading, passage.page, passage.line) for passage in passages] == [
        ("a > 1 Care", 1, None),
        ("a > 1 Care", 3, None),
        ("a > 2 Errors", 3, None),
    ]
    assert passages[2].text == "a > 2 Errors\n\nE42 means dry."
    assert read_document(tmp_path / "a.pdf").unread_pages == (2,)


@pytest.mark.parametrize("head", ["2 1.4. ERRORS", "1.4. ERRORS 2", "1.4. ERRORS", "2 Errors", "1.4 Errors"])
def test_pdf_running_head_is_no_heading(tmp_path: Path, head: str) -> None:
    earlier = "Rinse it twice. " * 5
    write_pdf(tmp_path / "a.pdf", [["Care"], [head, earlier, "1.4 Errors", "An indem-", "nity is due."]], {"Errors": 1})
    _, before, after = passages_of(tmp_path / "a.pdf")
    assert before.heading == "a" and earlier.strip() in before.text
    assert after.text == "a > 1.4 Errors\n\nAn indemnity is due."


def test_pdf_that_is_only_protected_against_editing_needs_no_pypdf(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_pdf(tmp_path / "a.pdf", [["The landlord keeps the deposit."], []])
    writer = pypdf.PdfWriter(clone_from=tmp_path / "a.pdf")
    writer.add_metadata({"/Title": "The Landlord"})
    writer.encrypt("", "owner", algorithm="AES-256")
    writer.write(tmp_path / "b.pdf")
    monkeypatch.setattr(pypdf, "PdfReader", None)  # Without the package cryptography, it fails on this file.
    assert [passage.text for passage in passages_of(tmp_path / "b.pdf")] == [
        "The Landlord\n\nThe landlord keeps the deposit."
    ]


def test_pypdf_reads_the_page_in_which_pdfium_finds_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_pdf(tmp_path / "a.pdf", [["An indem-", "nity is due on the first of May."]])
    monkeypatch.setattr(pypdfium2.PdfTextPage, "get_text_range", lambda _: "7")
    assert body_of(passages_of(tmp_path / "a.pdf")[0]) == "An indemnity is due on the first of May."


@pytest.mark.parametrize(
    ("name", "content", "headings"),
    [
        ("Lisbon trip.md", "Hotel.", ["Lisbon trip"]),
        ("a.txt", "# Hotel\n\nBooked.", ["a"]),
        ("a.md", "## Monday\nx\n## Tuesday\nx", ["a > Monday", "a > Tuesday"]),
        ("a.md", "# Kettle\nx\n# Care\nx\n## Lid\nx", ["Kettle", "Kettle > Care", "Kettle > Care > Lid"]),
        ("a.md", "Badge\n# Kettle\nx\n## Care\nx", ["Kettle", "Kettle", "Kettle > Care"]),
        ("a.md", "Intro\n## Care\nx", ["a", "a > Care"]),
        ("a.md", "---\ntitle: Install on Linux\n---\n# Install\nx", ["Install on Linux"]),
        ("a.html", "<title>VACUUM</title><h2>VACUUM</h2>x<h2>Notes</h2>x", ["VACUUM", "VACUUM > Notes"]),
        ("a.html", "<title>Returns | Shop</title><h1>Returns</h1>x", ["Returns"]),
        (
            "a.rst",
            "======\nKettle\n======\nCare\n====\nx\n\n----\n\n  code\n  ----\n\nLid\n~~~\nx\n\nErrors\n======\nx",
            ["Kettle > Care", "Kettle > Care > Lid", "Kettle > Errors"],
        ),
        ("a.md", f"# Kettle\n## {'care ' * 27}\n### Lid\nx", ["Kettle > Lid"]),
        ("a.eml", "Subject: =?utf-8?q?Caf=C3=A9?=\nContent-Type: text/html\n\n<p>x</p>", ["Café"]),
        ("a.ipynb", '{"cells": [{"cell_type": "code", "source": ["# comment\\n", "x"]}]}', ["a"]),
        ("a.rtf", r"{\rtf1\ansi The tenant feeds the alpaca.\par}", ["a"]),
    ],
)
def test_outermost_heading_is_the_title_or_the_name(
    tmp_path: Path, name: str, content: str, headings: list[str]
) -> None:
    assert [passage.heading for passage in passages_of(tmp_path / name, content)] == headings


@pytest.mark.parametrize("tag", ["main", "article", 'div role="main"'])
def test_html_prefers_its_main_content(tmp_path: Path, tag: str) -> None:
    content = f"<{tag}><div>Descale it.</div>\n<p>Then rinse it twice.</p></{tag.split()[0]}>"
    (passage,) = passages_of(
        tmp_path / "a.html", f"<header>Descale it.</header>\n<b>Shop</b>{content}<footer>Imprint</footer>"
    )
    assert (body_of(passage), passage.line) == ("Descale it.\n\nThen rinse it twice.", 2)
    for page in (f"{content}{content}<p>Imprint</p>", f"{content}<p>{'Imprint ' * 8}</p>"):
        assert "Imprint" in passages_of(tmp_path / "a.html", page)[-1].text


@pytest.mark.parametrize(
    ("encoding", "sentence"),
    [
        *((name, "Le café est très bon.") for name in ("utf-8-sig", "utf-16", "utf-16-le", "utf-32", "mac_roman")),
        *(
            ("cp1252", sentence)
            for sentence in ("Le café est très bon.", "A ação não é fácil.", "Blåbær på øen", "£5 – naïve", "25 °C")
        ),
        ("cp1250", "Zażółć gęślą jaźń, to jest zwykły tekst."),
        ("cp1250", "Příliš žluťoučký kůň úpěl ďábelské ódy."),
        ("cp1254", "Bu çaydanlığı her ay temizleyin, yoksa kireç oluşur."),
        ("cp1251", "Привет, это обычный русский текст о чайнике и его очистке."),
        ("shift_jis", "これは日本語の文章です。やかんを毎月洗ってください。"),
    ],
)
def test_other_ways_of_saving_give_the_same_passages(tmp_path: Path, encoding: str, sentence: str) -> None:
    for name, text in (("a.md", f"# Title\n\n{sentence}\nMore.\n"), ("a.html", f"<h1>Title</h1>\n<p>{sentence}</p>")):
        expected = passages_of(tmp_path / name, text)
        assert sentence in expected[0].text
        assert passages_of(tmp_path / name, unicodedata.normalize("NFD", text)) == expected
        for line_end in ("\n", "\r\n", "\r"):
            (path := tmp_path / name).write_bytes(text.replace("\n", line_end).encode(encoding))
            is_marked = encoding in ("utf-8-sig", "utf-16", "utf-32")
            found = read_document(path, "" if is_marked else encoding)
            if not is_marked:
                with pytest.raises(UndecodableError, match="--encoding"):
                    read_document(path)
            path.write_text(text, "utf-8")
            assert found == read_document(path)


@pytest.mark.parametrize("charset", ["", "us-ascii", "unknown-8bit", "iso-8859-1", "utf-8"])
def test_mail_with_a_missing_or_wrong_charset(tmp_path: Path, charset: str) -> None:
    head = f"Content-Type: text/plain; charset={charset}" if charset else "X: y"
    path = tmp_path / "a.eml"
    assert body_of(passages_of(path, f"{head}\n\nGrüße".encode())[0]) == "Grüße"
    path.write_bytes(f"{head}\n\nGrüße".encode("cp1252"))
    is_known = charset in ("us-ascii", "iso-8859-1")
    assert read_document(path, "" if is_known else "cp1252").sections[0].lines[-1].text == "Grüße"
    if not is_known:
        with pytest.raises(UndecodableError):
            read_document(path)


@pytest.mark.parametrize(("label", "codec", "text"), [("gb2312", "gbk", "镕喆"), ("shift_jis", "cp932", "①髙")])
def test_a_label_stands_for_its_windows_superset(tmp_path: Path, label: str, codec: str, text: str) -> None:
    subject = f"=?{label}?B?{base64.b64encode(text.encode(codec)).decode()}?="
    mail = f"Subject: {subject}\nContent-Type: text/plain; charset={label}\n\n{text}"
    assert passages_of(tmp_path / "a.eml", mail.encode(codec))[0].text == f"{text}\n\n{text}"
    assert body_of(passages_of(tmp_path / "a.html", f'<meta charset="{label}">{text}'.encode(codec))[0]) == text


@pytest.mark.parametrize("name", ["a.html", "a.md"])
def test_an_exponent_stays_apart(tmp_path: Path, name: str) -> None:
    assert body_of(passages_of(tmp_path / name, "<p>It has 10<sup>3</sup> parts.</p>")[0]) == "It has 10^3^ parts."
    page = "<p>The 21<sup>st</sup> has 5 m<sup>2</sup> and <b>2</b><sup>n</sup> ways.</p>"
    assert body_of(passages_of(tmp_path / name, page)[0]) == "The 21st has 5 m2 and 2^n^ ways."


def test_stated_encodings_apply_only_to_what_is_not_unicode(tmp_path: Path) -> None:
    html = '<meta charset="koi8-r"><p>Чай</p>'
    for encoding in ("koi8-r", "utf-8"):
        assert passages_of(tmp_path / "a.html", html.encode(encoding))[0].text == "a\n\nЧай"
        (tmp_path / "a.txt").write_text("Чай", encoding)
        assert read_document(tmp_path / "a.txt", "koi8-r").sections[0].lines[0].text == "Чай"


def test_unreadable_files_say_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (extraction, sections):
        monkeypatch.setattr(module, "DOCUMENT_BYTES_MAX", 20_000)
    (tmp_path / "deep.html").write_text("<p>Top</p>" + "<div>" * 2000 + "lost")
    write_pdf(tmp_path / "scan.pdf", [[], []])
    write_pdf(tmp_path / "locked.pdf", [["secret"]], password="x")
    write_pdf(tmp_path / "wordy.pdf", [["many words " * 2000]])
    (tmp_path / "cut.pdf").write_bytes((tmp_path / "scan.pdf").read_bytes()[:200])
    (tmp_path / "binary.txt").write_bytes(b"some bytes\0 of a program")
    (tmp_path / "large.md").write_text("x" * 20_001)
    (tmp_path / "app.html").write_text("<script>render()</script>")
    reasons = {"scan.pdf": "OCR", "locked.pdf": "password", "wordy.pdf": "larger than", "cut.pdf": "cannot be parsed"}
    for name in ("cut.docx", "cut.ipynb"):
        (tmp_path / name).write_bytes(b"PK\3\4" * 9)
        reasons[name] = "cannot be parsed"
    reasons["deep.html"] = "nested too deeply"
    reasons |= {"binary.txt": "not text", "large.md": "larger than", "app.html": "no text", "absent.md": "."}
    for name, reason in reasons.items():
        with pytest.raises(UnreadableError, match=reason):
            read_document(tmp_path / name)


def test_budget_leaves_room_for_the_prompt_and_special_tokens(tmp_path: Path) -> None:
    write_lookup(tmp_path)
    budget = load_budget({"provider": "local", "model_name": str(tmp_path), "ingestion_prompt": "passage: "})
    assert budget.capacity == POSITIONS - 4
    assert budget.measure(["kite owl", "owl " * 40]) == [2, 40]
    assert budget.size("x" * 10_000) > budget.capacity  # one unknown token


@pytest.mark.extended
def test_the_manual_fits_the_default_model() -> None:
    budget, files = load_budget({"provider": "local", "model_name": MODEL}), fetch_model(MODEL)
    pages = (Path(__file__).resolve().parents[2] / "docs").rglob("*.md")
    passages = [passage for page in pages for passage in passages_of(page, budget=budget)]
    assert sum(len(body_of(passage).split()) <= 5 for passage in passages) < 0.02 * len(passages)
    # The model's own tokenizer truncates, so a passage that fits ends with its own last token.
    tokenizer = load_tokenizer(files.paths[files.tokenizer], files.config)
    for passage, tokens in zip(passages, tokenizer.encode([passage.text for passage in passages]), strict=True):
        assert len(tokens.ids) == budget.size(passage.text) + 2 or len(tokens.ids) < files.config.tokens_max
