"""The benchmarks page is rewritten from its own commands, and only by runs that succeed."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import pytest
from bench import publish, summary
from bench.excerpts import cut_excerpts
from bench.support import environment
from bench.support.results import GOAL_MISSED, find_tables, read_row


def test_publishing_resumes_and_names_the_version_of_what_it_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publish, "ROOT", tmp_path)
    monkeypatch.setattr(publish, "wait_idle", lambda: None)
    page, codes = tmp_path / "page.md", {"Met": 0, "Missed": GOAL_MISSED, "Failed": 1}
    table = "| | a | Goal |\n|---|---|---|\n| time | {} | 0 |"
    block = "\n## {}\n<!-- python -m part {} -->\n" + table.format(1) + "\n<!-- end -->\n"
    page.write_text("".join(block.format(*one) for one in codes.items()))

    def run(figure: int, exit_code: str) -> tuple[list[str], list[str]]:
        (tmp_path / "part.py").write_text(f"import sys; print({table.format(figure)!r}); sys.exit({exit_code})")
        failed = publish.update_blocks(page, "abc")
        return failed, [read_row(text, "time")["a"] for text in publish.read_sections(page).values()]

    assert run(2, "int(sys.argv[1])") == (["part 1"], ["2", "2", "1"])
    assert page.read_text().count(f"on Elanus {publish.describe_version()} with {publish.describe_processor()}:") == 2
    assert run(3, "0") == ([], ["2", "2", "3"])
    assert "Goal" not in page.read_text()


def test_a_published_run_leaves_nothing_to_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publish, "ROOT", tmp_path)
    monkeypatch.setattr(publish, "wait_idle", lambda: None)
    progress = tmp_path / "bench/.cache/part"
    progress.mkdir(parents=True)
    (tmp_path / "part.py").write_text("import sys; print('| | a |\\n|---|---|\\n| time | 1 |'); exit(int(sys.argv[1]))")
    page = tmp_path / "page.md"
    for exit_code, remains in ((1, True), (0, False)):
        page.write_text(f"<!-- python -m part {exit_code} --directory bench/.cache/part -->\n<!-- end -->")
        publish.update_blocks(page, "abc")
        assert progress.exists() == remains


@pytest.mark.parametrize(
    ("ours", "verdict"), [("1,200", "level"), ("500 (0.99)", "2.0× better"), ("1,500", "1.5× worse")]
)
def test_a_difference_within_the_noise_is_level(ours: str, verdict: str) -> None:
    section = f"| | we | near | far | unable |\n| get, µs | {ours} | 1,000 | 9,000 | |"
    headline = summary.Headline("", summary.Columns("", "we", ("near", "far", "unable")), "get, µs")
    assert summary.compare(headline, section).verdict == verdict


def test_the_readme_has_the_figures_of_the_page() -> None:
    sections = publish.read_sections(*publish.PAGES)
    assert summary.format_readme_table(sections) in (publish.ROOT / "README.md").read_text(encoding="utf-8")
    assert all(
        comparison.ratio > 0 for chart in summary.CHARTS for comparison in summary.compare_headlines(sections, chart)
    )


def test_each_group_of_the_readme_names_the_release_of_its_run() -> None:
    sections = publish.read_sections(*publish.PAGES)
    live = sections["Under writes"]
    sections["Under writes"] = live.replace(f"Elanus {summary.read_release(live)} with", "Elanus after 7.1.0 with")
    titles = [line for line in summary.format_readme_table(sections).splitlines() if line.startswith("| **")]
    assert all("(Elanus " in title for title in titles)
    assert ["(Elanus after 7.1.0)" in title for title in titles] == [False, False, False, True]


@pytest.mark.slow
def test_the_server_comparison_starts_in_an_environment_without_elanus(monkeypatch: pytest.MonkeyPatch) -> None:
    variables: dict[str, str] = {}
    monkeypatch.setattr(environment, "requirements_missing", lambda versions: ("pymilvus",))
    monkeypatch.setattr(environment, "virtual_environment", lambda *requirements: Path())
    monkeypatch.setattr(os, "execve", lambda program, words, given: variables.update(given))
    environment.enter()
    # Without `site`, Python finds the dependencies but not the editable install.
    code = f"import sys; sys.path.append({sysconfig.get_path('purelib')!r}); import bench.compare.cli"
    subprocess.run([sys.executable, "-S", "-c", code], cwd=publish.ROOT, env=variables, check=True)


def test_every_table_of_the_page_comes_from_a_command() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in publish.PAGES)
    assert "|---" not in publish.BLOCK.sub("", text)
    assert all(find_spec(command.split()[0]) for command, _ in publish.BLOCK.findall(text))


def test_the_page_has_only_excerpts_and_names_each_processor() -> None:
    for page in publish.PAGES:
        for block in publish.BLOCK.finditer(page.read_text(encoding="utf-8")):
            tables = find_tables(block[0])
            assert cut_excerpts(block["command"], tables) == tables, block["command"]
            assert " cores of an " in block[0], block["command"]


def test_a_ratio_to_a_library_is_the_quotient_of_the_printed_times() -> None:
    section = publish.read_sections(*publish.PAGES)["Documents"].partition("### Against libraries")[2]
    lookup = read_row(section, "query JSON chunk == (Dify)")
    quotient = float(lookup["Elanus, ms (recall)"]) / float(lookup["Peer, ms (recall)"])
    assert float(lookup["Ratio"]) == pytest.approx(quotient, rel=0.15)
