"""The console from end to end: headless Chromium against real servers.

Every test fails on an error in the browser's console, and checks the accessibility of the views that it reaches.
"""

from __future__ import annotations

import json
import random
import re
import subprocess
import threading
from collections.abc import Callable
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect
from tools.tiny_models import write_lookup
from tools.tiny_pdf import write_pdf

import elanus
from elanus.app.cli import main as run_command
from tests.cluster.local import Up
from tests.cluster.test_proxies import process_of
from tests.console.browser import OpenTab, confirm, go_to, keys_shown
from tests.console.requests import READER, ROOT, console_command, create, rest
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.long]

MARKUP = '<img src=x onerror="window.injected=1"><b>bold</b>'


def test_from_an_empty_store_to_an_import_a_search_and_the_map(
    serve: Callable[..., LocalServer], open_tab: OpenTab, tmp_path: Path
) -> None:
    tab = open_tab(serve("--set", "monitoring.slow_query_s=0.000001").uri)
    page = tab.page
    page.goto(tab.uri)
    tab.shows("This store has no collections yet")
    tab.check_accessible()

    topics = ["space ship lands on a planet", "detective hunts a thief", "cook opens a restaurant"]
    lines = [
        f"{key},{1950 + key % 70},{['scifi', 'crime', 'food'][key % 3]},A {topics[key % 3]} {key}" for key in range(120)
    ]
    tab.drop_files({"My films.csv": "\n".join(["Id,Year,Genre,Plot", *lines])})
    expect(tab.field("Collection")).to_have_value("my_films")
    expect(tab.field("Analyzer")).to_have_value("english")
    tab.check_accessible()
    tab.field("Collection").fill("films")
    tab.field("Field name of Plot").fill("story")
    tab.field("Type of Year").select_option("INT8")
    confirm(tab, "Import 120 rows", "120 rows cannot be imported, so nothing was written")
    tab.field("Type of Year").select_option("INT16")
    expect(page.get_by_label("Find a row by any word of genre, plot")).to_be_checked()
    tab.button("Import 120 rows").click()
    tab.shows("1–50 of 120 rows")
    (function,) = rest(tab.uri, "collections/describe", {"collectionName": "films"})["functions"]
    assert function["params"] == [{"key": "extra_input_fields", "value": "genre"}]
    expect(page.get_by_role("columnheader", name="year Int16")).to_be_visible()
    tab.check_accessible()

    tab.field("Filter").press_sequentially("ye")
    expect(page.get_by_role("option")).to_have_text(["yearInt16"])
    page.keyboard.press("Tab")
    page.keyboard.type(" >\n")
    expect(tab.field("Filter")).to_have_attribute("aria-invalid", "true")
    tab.shows("The filter is incomplete.")
    page.keyboard.type(" 2016\n")
    tab.shows("1–3 of 3 rows")
    tab.button("Export").click()
    tab.field("Format").select_option("jsonl")
    with page.expect_download() as download:
        tab.button("Download").click()
    assert [json.loads(line)["id"] for line in download.value.path().read_text().splitlines()] == [67, 68, 69]

    go_to(tab, "Search")
    tab.field("Query").fill("detective")
    tab.field("Filter").fill("year > 1960")
    confirm(tab, "Search", "10 hits in words")
    expect(page.locator(".hits .link mark")).to_have_text(["detective"] * 10)
    expect(page.locator(".timeline")).to_contain_text("Vector search")
    tab.field("The id of a row that you expected").fill("1")
    confirm(tab, "Ask", "year is 1951")
    tab.check_accessible()
    hits = keys_shown(tab, ".hits")
    page.reload()
    assert keys_shown(tab, ".hits") == hits, "the URL has the whole search"

    page.get_by_role("link", name="Show on map").click()
    tab.shows("10 hits for “detective”")
    expect(page.get_by_role("combobox", name="Colour by")).to_have_value("genre")
    tab.button("crime 40").click()
    assert sorted(map(int, keys_shown(tab, ".hits"))) == list(range(1, 120, 3))
    tab.check_accessible()
    box = page.locator("canvas").bounding_box()
    assert box is not None
    tab.button("Select a region").click()
    page.mouse.move(box["x"] + box["width"] - 1, box["y"] + 1)
    page.mouse.down()
    page.mouse.move(box["x"] + 1, box["y"] + box["height"] - 1)
    page.mouse.up()
    tab.shows("120 rows selected")
    placed = rest(tab.uri, "elanus/map", {"collectionName": "films", "field": "words"})
    side = 0.96 * min(box["width"], box["height"])
    x, y = (
        box[axis] + box[size] / 2 + (placed[axis][0] - 0.5) * side for axis, size in (("x", "width"), ("y", "height"))
    )
    page.mouse.move(x, y)
    expect(page.locator(".tooltip")).to_contain_text(topics[0])

    for name in ("Schema", "Segments", "Collections", "Overview", "Recall", "Settings", "Slow queries"):
        go_to(tab, name)
        tab.check_accessible()
    page.locator("tbody .link").first.click()
    expect(page.get_by_role("dialog")).to_contain_text("of films")


def test_demo_searches_and_their_code(uri: str, open_tab: OpenTab) -> None:
    tab = open_tab(uri, color_scheme="dark", viewport={"width": 390, "height": 800})
    tab.open("/collections")
    if not tab.button("Load the demo data").is_visible():
        tab.button("More").click()
    tab.button("Load the demo data").click()
    tab.shows("10 hits in embedding + words")
    tab.shows("of the exact top 50 in embedding were found")
    tab.check_accessible()

    def check_code() -> None:
        hits = keys_shown(tab, ".hits")
        names: dict[str, Any] = {}
        exec(tab.page.locator(".code pre").inner_text(), names)
        names["client"].close()
        assert [hit["package"] for hit in names["hits"]] == hits
        tab.page.get_by_role("radio", name="curl").check()
        command = tab.page.locator(".code pre").inner_text()
        response = subprocess.run(["sh", "-c", f"{command} --noproxy '*'"], capture_output=True, check=True).stdout
        assert [hit["package"] for hit in json.loads(response)["data"]] == hits

    expect(tab.page.locator(".own-scores").first).to_have_text(re.compile(r"embedding 0\.\d+words \d"))
    tab.shows('WeightedRanker(1, 1, norm_score="min_max")')
    check_code()
    tab.field("Filter").fill("section != 'doc'")
    tab.field("Fusion").select_option("rrf")
    tab.shows("RRFRanker()")
    check_code()
    tab.button("stockfish").click()
    tab.check_accessible()
    tab.page.get_by_role("link", name="Find similar").click()
    expect(tab.field("Query")).to_have_value("stockfish")
    assert keys_shown(tab, ".hits")[0] == "stockfish"
    check_code()
    confirm(tab, "Compare", "A and B have 10 hits in common")
    tab.page.get_by_role("group", name="Setting B").get_by_role("checkbox", name="words").check()
    tab.shows("B: 10 hits in embedding + words")

    tab.open("/collections/default/debian/map?size=2000&q=chess")
    tab.shows("are pinned to the nearest row")
    for view in (
        "/",
        "/collections",
        *(f"/collections/default/debian/{name}" for name in ("data", "schema", "search")),
    ):
        tab.open(view)
        assert tab.page.evaluate("document.documentElement.scrollWidth") == 390, view


def test_users_text_stays_text_and_long_ids_are_exact(uri: str, open_tab: OpenTab) -> None:
    key = 2**63 - 2
    fields = {
        "text": {
            "dataType": "VarChar",
            "description": MARKUP,
            "elementTypeParams": {"max_length": 999, "enable_analyzer": True},
        },
        "label": {"dataType": "VarChar", "elementTypeParams": {"max_length": 999}},
        "doc": {"dataType": "JSON"},
        "shape": {"dataType": "Geometry"},
        "numbers": {"dataType": "Array", "elementDataType": "Int64", "elementTypeParams": {"max_capacity": 4}},
        "half": {"dataType": "Float16Vector", "elementTypeParams": {"dim": 2}},
        "words": {"dataType": "SparseFloatVector"},
    }
    values = {"text": f"{MARKUP} kite", "label": MARKUP, "doc": {MARKUP: key}, "shape": "LINESTRING (0 0, 1 2)"}
    values |= {"numbers": [key], "half": [0.5, -2], MARKUP: MARKUP, "__proto__": 7}
    bm25 = {"name": "bm25", "type": "BM25", "inputFieldNames": ["text"], "outputFieldNames": ["words"]}
    rows = [{"id": one, **values} for one in (key - 1, key, key + 1)]
    create(uri, "markup", fields, rows, functions=[bm25], enableDynamicField=True, description=MARKUP)
    tab = open_tab(uri)

    def check_literal(selector: str) -> None:
        expect(tab.page.locator(selector).first).to_contain_text("<b>bold</b>")
        assert tab.page.evaluate("[document.querySelectorAll('img[src=x]').length, window.injected]") == [0, None]

    base = "/collections/default/markup"
    tab.open(f"{base}/schema")
    check_literal("tbody")
    tab.open(f"{base}/search?q=kite")
    check_literal(".hits .link")
    expect(tab.page.locator(".hits mark")).to_have_text(["kite"] * 3)
    tab.field("The id of a row that you expected").fill(MARKUP)
    tab.button("Ask").click()
    check_literal(".notice.bad")
    tab.open(f"{base}/map?colour=label")
    check_literal(".categories")
    tab.open(f"{base}/data?filter=<b>bold</b>")
    check_literal(".problem")
    tab.open("/collections/default/<b>bold<%2Fb>/data")
    check_literal(".empty")

    tab.open(f"{base}/data")
    check_literal("thead")
    assert keys_shown(tab) == [str(key - 1), str(key), str(key + 1)]
    tab.button(str(key)).click()
    check_literal(".entries")
    expect(tab.page.locator(".entries")).to_contain_text(f": {key}")
    expect(tab.page.locator(".entries")).to_contain_text("0.5, -2")
    tab.button("Edit").click()
    tab.check_accessible()
    tab.field("doc JSON").fill(f'{{"n": {key - 7}, "f": 1.0}}')
    tab.field("numbers Array<Int64>").fill(f"[{key - 9}]")
    confirm(tab, "Save", "Saved the row")
    tab.button(str(key - 1)).click()
    tab.button("Delete").click()
    confirm(tab, "Delete row", "of 2 rows")
    edited, other = rest(uri, "entities/query", {"collectionName": "markup"})
    assert (edited["id"], json.loads(edited["doc"])["n"], other["id"]) == (key, key - 7, key + 1)
    assert edited["numbers"]["Data"]["LongData"]["data"] == [key - 9]
    assert (edited[MARKUP], edited["half"]) == (MARKUP, other["half"]), "the other fields are unchanged"


@pytest.mark.soak
def test_pages_show_every_row_once_in_any_order(uri: str, open_tab: OpenTab) -> None:
    choices: dict[str, list[Any]] = {
        "Float": [-0.1, 0.1, 0.7],
        "Int64": [-(2**62), 2**62, 2**62 + 1],
        "Bool": [False, True],
        "VarChar": ["", 'a"{key}', "b\\"],
        "Timestamptz": ["2001-01-01T00:00:00Z", "2002-02-02T00:00:00.000001Z"],
    }
    seeded = random.Random(1)
    rows = [
        {"id": key, **{f"a{kind}": seeded.choice([None, *some, *some]) for kind, some in choices.items()}}
        for key in range(108)
    ]
    for row in rows[40:]:
        row["aBool"] = row["aBool"] if row["id"] % 9 == 0 else None  # One page ends among the nulls.
    fields: dict[str, dict[str, Any]] = {f"a{kind}": {"dataType": kind, "nullable": True} for kind in choices}
    fields["aVarChar"]["elementTypeParams"] = {"max_length": 99}
    create(uri, "paged", fields, rows)
    tab = open_tab(uri)
    for index, name in enumerate(["id", *fields, "aBool"]):
        is_descending = index % 2 == 0
        tab.open(f"/collections/default/paged/data?filter=id+!%3D+3+or+id+<+0&sort={name}" + "&desc=1" * is_descending)
        shown = keys_shown(tab)
        for first in (51, 101):
            tab.button("Next page").click()
            tab.shows(f"{first}–")
            shown += keys_shown(tab)
        provided = sorted(
            (row for row in rows if row[name] is not None), key=lambda row: row[name], reverse=is_descending
        )
        expected = [
            str(row["id"]) for row in (*provided, *(row for row in rows if row[name] is None)) if row["id"] != 3
        ]
        assert shown == expected, name
        expect(tab.button("Next page")).to_be_disabled()


def test_measured_recall_and_traffic_appear(uri: str, open_tab: OpenTab) -> None:
    create(uri, "measured", {}, [{"id": key} for key in range(20)])
    tab = open_tab(uri)
    tab.open("/")
    target = {"collectionName": "measured"}

    def has_samples() -> bool:
        rest(uri, "entities/search", {**target, "data": [[1, 3]], "limit": 3})
        return sum(estimate["samples"] for estimate in rest(uri, "elanus/recall", target)["estimates"]) >= 20

    wait_until(has_samples, pause_s=0)
    expect(tab.page.get_by_role("img", name="Latency").locator(".line").first).to_have_attribute("d", re.compile("M"))
    tab.open("/recall")
    expect(tab.page.locator(".card", has_text="measured").locator(".recall strong")).to_have_text("100%")
    tab.check_accessible()


def test_a_recall_from_few_searches_is_not_shown(uri: str, open_tab: OpenTab) -> None:
    tab = open_tab(uri)
    measure = {"samples": 1, "recall": 0.9, "low": 0.1, "high": 1, "target": None, "history": []}
    estimate = {"database": "default", "collection": "rare", "field": "vector", "index": "HNSW", **measure}
    tab.page.route("**/elanus/recall", lambda route: route.fulfill(json={"code": 0, "data": {"estimates": [estimate]}}))
    tab.open("/recall")
    tab.shows("Too few searches are measured")
    expect(tab.page.locator("main")).not_to_contain_text("%")


def test_failed_report_is_not_shown_as_an_empty_store(uri: str, open_tab: OpenTab) -> None:
    def fail_report(route: Any) -> None:
        reply = route.fetch().json()
        warning = {"severity": "critical", "kind": "coordinator_silent", "message": "no answer in 5 s", "advice": ""}
        reply["data"] |= {"health": "unavailable", "collections": [], "warnings": [warning]}
        reply["data"]["totals"]["collections"] = 0
        route.fulfill(json=reply)

    tab = open_tab(uri)
    tab.page.route("**/elanus/status", fail_report)
    for path, text in (("/", "answer in 5 s"), ("/collections", "The collections cannot be listed")):
        tab.open(path)
        tab.shows(text)
        expect(tab.page.get_by_text("This store has no collections yet")).to_be_hidden()


def test_rows_are_inserted_and_deleted_and_requests_are_sent(uri: str, open_tab: OpenTab) -> None:
    fields = {
        "title": {"dataType": "VarChar", "elementTypeParams": {"max_length": 99}},
        "year": {"dataType": "Int64", "nullable": True},
        "stars": {"dataType": "Int32", "defaultValue": 3},
    }
    create(uri, "edited", fields, [{"id": key, "title": f"film {key}"} for key in range(4)], enableDynamicField=True)
    tab = open_tab(uri)
    tab.open("/collections/default/edited/data")
    tab.button("Insert row").click()
    tab.field("id Int64").fill("3")
    tab.field("title VarChar").fill(MARKUP)
    tab.button("Random vector").click()
    tab.field("Other fields").fill('{"seen": true}')
    tab.check_accessible()
    confirm(tab, "Insert", "A row with this id exists already")
    tab.field("id Int64").fill("9")
    confirm(tab, "Insert", "of 5 rows")
    (row,) = rest(uri, "entities/get", {"collectionName": "edited", "id": [9]})
    assert [row[name] for name in ("title", "year", "stars", "seen")] == [MARKUP, None, 3, True]

    tab.field("Select all rows of this page").check()
    for key in (1, 9):
        tab.field(f"Select {key}").uncheck()
    tab.check_accessible()
    tab.button("Delete selected").click()
    confirm(tab, "Delete 3 rows", "of 2 rows")
    assert keys_shown(tab) == ["1", "9"]
    confirm(tab, "Undo", "of 5 rows")
    assert keys_shown(tab) == ["0", "1", "2", "3", "9"]

    for text, (marked, words) in {
        'title == "a=b" and year = 3': ("=", "“=” is not expected here. Write equality as"),
        'title == "😀" and & 4': ("&", "“&” is not expected here."),
        'year == "1979"': ('"1979"', "Int64 cannot be compared with VarChar. Write numbers without quotes"),
        "year > 1 stars < 2": ("stars", "“stars” is not expected here."),
        "(year > 1": ("", "“)” is missing."),
    }.items():
        tab.field("Filter").fill(text)
        confirm(tab, "Apply", words)
        expect(tab.page.locator(".problem mark")).to_have_text(marked)

    tab.open("/requests?collection=edited")
    for example in tab.field("Example").locator("option").all_inner_texts():
        tab.field("Example").select_option(example)
        tab.button("Send").click()
        tab.settle()
        expect(tab.page.get_by_role("main").get_by_role("status")).to_contain_text("HTTP 200")
    tab.check_accessible()
    tab.field("Route").fill("/v2/vectordb/entities/get")
    tab.field("Body").fill('{"collectionName": "edited", "id": [9]')
    confirm(tab, "Send", "The body is not valid JSON")
    tab.field("Body").fill('{"collectionName": "edited", "id": [9]}')
    confirm(tab, "Send", "<b>bold</b>")


def test_a_collection_is_created_changed_and_dropped(uri: str, open_tab: OpenTab) -> None:
    tab = open_tab(uri)
    tab.open("/collections")
    tab.button("New collection").click()
    tab.field("Name").fill("made")
    tab.button("Add a field").click()
    tab.page.keyboard.type("body")
    tab.field("Full-text search").check()
    tab.check_accessible()
    confirm(tab, "Create", "BM25 of body")

    tab.button("Add field").click()
    tab.field("Field name").fill("year")
    tab.field("Type").select_option("Int32")
    confirm(tab, "Add field", "Added year")
    tab.button("Create index").click()
    tab.field("Field").select_option("year")
    tab.field("Type").select_option("INVERTED")
    confirm(tab, "Create index", "Building an index on year")
    for noun, route in (("partition", "partitions"), ("alias", "aliases"), ("snapshot", "snapshots")):
        tab.button(f"New {noun}").click()
        tab.field("Name").fill(f"one_{noun}")
        confirm(tab, "Create", f"Created one_{noun}")
        assert f"one_{noun}" in rest(uri, f"{route}/list", {"collectionName": "made"})
        tab.button(f"Drop {noun} one_{noun}").click()
        if noun != "alias":
            tab.field(f"Type “one_{noun}” to confirm").fill(f"one_{noun}")
        confirm(tab, f"Drop {noun}", f"Dropped one_{noun}")
    assert "year" in rest(uri, "indexes/list", {"collectionName": "made"})

    go_to(tab, "Data")
    for action, message in (("Compact", "Started to compact"), ("Release…", "every search and query fails")):
        tab.button("More actions").click()
        confirm(tab, action, message)
    confirm(tab, "Release collection", "This collection is not loaded")
    confirm(tab, "Load it", "No rows yet")

    tab.open("/")
    tab.page.keyboard.press("Control+k")
    expect(tab.field("Name")).to_be_focused()
    tab.page.keyboard.type("mad")
    expect(tab.page.get_by_role("dialog").get_by_role("link")).to_have_count(1)
    tab.page.keyboard.press("Enter")
    tab.button("More actions").click()
    tab.button("Drop…").click()
    tab.shows("It cannot be undone")
    tab.page.keyboard.type("mad\n")
    tab.shows("Nothing was changed")
    tab.page.keyboard.type("e\n")
    tab.shows("Dropped made")
    assert "made" not in rest(uri, "collections/list")


def test_server_pages_sorts_and_searches_the_list_of_collections(
    serve: Callable[..., LocalServer], open_tab: OpenTab
) -> None:
    uri = serve().uri
    key = {"fieldName": "id", "dataType": "Int64", "isPrimary": True}
    vector = {"fieldName": "vector", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}}
    schema = {"fields": [key, vector]}
    for number in range(105):
        rest(uri, "collections/create", {"collectionName": f"Tenant_{number:03}", "schema": schema})
    tab = open_tab(uri)
    tab.open("/collections")
    names = tab.page.get_by_role("row").get_by_role("link")
    tab.shows("1–100 of 105")
    tab.check_accessible()
    tab.button("Next page").click()
    expect(names).to_have_text([f"Tenant_{number}" for number in range(100, 105)])
    tab.button("Name").click()
    expect(names.first).to_have_text("Tenant_104")
    tab.field("Find by name").fill("tenant_10")
    expect(names).to_have_text([f"Tenant_{number}" for number in range(104, 99, -1)])
    tab.field("Find by name").fill("absent")
    tab.shows("No collection has that name")


def test_the_end_of_a_load_closes_no_dialog(uri: str, open_tab: OpenTab) -> None:
    create(uri, "loading", {}, [{"id": 1}])
    described = rest(uri, "collections/describe", {"collectionName": "loading"}) | {"load": "LoadStateLoading"}
    tab = open_tab(uri)
    for route, data in (("describe", described), ("get_load_state", {"loadState": "LoadStateLoading"})):
        tab.page.route(
            f"**/collections/{route}", lambda call, _, data=data: call.fulfill(json={"code": 0, "data": data})
        )
    tab.open("/collections/default/loading/schema")
    tab.button("Add field").click()
    tab.field("Field name").fill("year")
    tab.page.unroute_all(behavior="wait")
    for _ in range(2):
        with tab.page.expect_response("**/get_load_state"):
            pass
    expect(tab.field("Field name")).to_have_value("year")
    tab.button("Cancel").click()
    tab.shows("Loaded")


def test_a_dropped_collection_with_a_history_is_restored(uri: str, open_tab: OpenTab) -> None:
    rest(uri, "collections/create", {"collectionName": "undone", "dimension": 2})
    rest(uri, "collections/alter_properties", {"collectionName": "undone", "properties": {"history.seconds": "7200"}})
    rest(uri, "entities/insert", {"collectionName": "undone", "data": [{"id": 4711, "vector": [1, 2]}]})
    tab = open_tab(uri)
    tab.open("/collections/default/undone/data")
    tab.button("More actions").click()
    expect(tab.button("Restore…")).to_be_visible()
    tab.button("Drop…").click()
    tab.shows("can be restored for 2 h")
    tab.page.keyboard.type("undone\n")
    tab.shows("Dropped collections")
    tab.button("Restore…").click()
    tab.shows("before the drop of the collection")
    tab.check_accessible()
    tab.page.get_by_role("dialog").get_by_role("button", name="Restore").click()
    tab.shows("Restored as undone_restored")
    tab.shows("4711")
    rest(uri, "collections/drop_properties", {"collectionName": "undone_restored", "propertyKeys": ["history.seconds"]})
    rest(uri, "collections/drop", {"collectionName": "undone_restored"})
    (snapshot,) = rest(uri, "snapshots/list", {"collectionName": "undone"})
    rest(uri, "snapshots/drop", {"collectionName": "undone", "snapshotName": snapshot})


def test_a_user_with_few_privileges_sees_and_is_offered_only_those(guarded: str, open_tab: OpenTab) -> None:
    tab = open_tab(guarded)
    tab.open("/collections")
    tab.check_accessible()
    tab.sign_in("reader", "wrong")
    tab.shows("The user name or password is wrong")
    assert "401" in tab.errors.pop()
    tab.sign_in(*READER.split(":"))
    expect(tab.page.locator("tbody a")).to_have_text(["shared"])
    expect(tab.button("New collection")).to_have_count(0)
    tab.open("/collections/default/shared/data")
    expect(tab.button("More actions")).to_have_count(0)
    tab.button("2").click()
    expect(tab.page.get_by_role("dialog")).to_contain_text("shared row 2")
    expect(tab.button("Edit").or_(tab.button("Delete"))).to_have_count(0)
    tab.page.get_by_role("link", name="Find similar").click()
    tab.shows("5 hits in vector")
    for view, words in {
        "/collections/default/shared/schema": "FloatVector(2)",
        "/collections/default/shared/segments": "the GetStatistics privilege",
        "/collections/default/secret/data": "the Query privilege",
        "/import": "the CreateCollection privilege",
        "/": "the MonitorServer privilege",
        "/settings": "the MonitorServer privilege",
        "/slow-queries": "Searches and queries that took",
        "/access": "User reader",
        "/access?role=readers": "Role readers",
    }.items():
        tab.open(view)
        tab.shows(words)

    tab.button("Sign out").click()
    tab.sign_in(*ROOT.split(":"))
    tab.button("Grant").click()
    tab.field("Privilege or group").fill("CollectionReadWrite")
    confirm(tab, "Grant", "Granted CollectionReadWrite")
    tab.check_accessible()
    assert "Insert" in rest(guarded, "elanus/session", {}, READER)["privileges"]
    tab.button("Revoke CollectionReadWrite").click()
    tab.button("Revoke").click()
    expect(tab.page.locator("tbody tr")).to_have_count(2)
    assert "Insert" not in rest(guarded, "elanus/session", {}, READER)["privileges"]
    tab.button("New user").click()
    tab.field("Name").fill("writer")
    tab.field("Password").fill("secret-word")
    confirm(tab, "Create", "User writer")
    tab.button("Add role").click()
    expect(tab.field("Role")).to_have_value("")
    tab.field("Role").select_option("readers")
    confirm(tab, "Add role", "writer has the role readers")
    assert rest(guarded, "collections/list", {}, "writer:secret-word") == ["shared"]


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()


def test_signing_in_with_an_api_key(guarded: str, open_tab: OpenTab) -> None:
    key = rest(guarded, "elanus/keys/create", {"userName": "root"}, ROOT)
    tab = open_tab(guarded)
    tab.open("/")
    tab.button("Use an API key or a token").click()
    tab.field("API key or OIDC token").fill(key["token"] + "x")
    tab.button("Sign in").click()
    tab.shows("does not know this key")
    assert "401" in tab.errors.pop()
    tab.check_accessible()
    tab.field("API key or OIDC token").fill(f" {key['token']} ")
    tab.button("Sign in").click()
    tab.shows("Overview")
    rest(guarded, "elanus/keys/revoke", {"keyId": key["keyId"]}, ROOT)


def test_a_user_creates_and_revokes_an_api_key(guarded: str, open_tab: OpenTab) -> None:
    tab = open_tab(guarded)
    tab.open("/access")
    tab.sign_in(*READER.split(":"))
    tab.button("New key").click()
    tab.page.get_by_label("Description").fill("<b>nightly</b>")
    tab.button("Create key").click()
    expect(tab.page.get_by_role("dialog", name="Your API key")).to_contain_text("elk_")
    tab.check_accessible()
    tab.button("Close").click()
    tab.shows("<b>nightly</b>")
    tab.page.get_by_role("button", name="Revoke the key").click()
    tab.button("Revoke key").click()
    tab.shows("No keys.")


def test_another_origin_cannot_act_for_a_signed_in_user(guarded: str, open_tab: OpenTab) -> None:
    tab = open_tab(guarded)
    tab.open("/")
    tab.sign_in(*ROOT.split(":"))
    tab.shows("Overview")
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        other = tab.page.context.new_page()
        other.goto(f"http://127.0.0.1:{site.server_port}/")
        site.shutdown()
    with other.expect_response(lambda response: "drop" in response.url) as dropping:
        other.evaluate(
            "url => fetch(url, {method: 'POST', mode: 'no-cors', credentials: 'include', body: "
            "JSON.stringify({collectionName: 'secret'})}).catch(() => {})",
            f"{guarded}/v2/vectordb/collections/drop",
        )
    assert dropping.value.status == 403
    assert "secret" in rest(guarded, "collections/list", {}, ROOT)
    with other.expect_console_message(lambda message: "frame-ancestors" in message.text):
        other.evaluate(
            "src => document.body.append(Object.assign(document.createElement('iframe'), {src}))", f"{guarded}/ui/"
        )
    assert tab.page.context.cookies() == []


def test_an_embedded_store_beside_its_program(
    tmp_path: Path, open_tab: OpenTab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "1")
    with (
        closing(elanus.connect(tmp_path / "my.db")) as client,
        console_command("ui", str(tmp_path / "my.db")) as (uri, fragment),
    ):
        client.create_collection("notes", dimension=2)
        client.insert("notes", [{"id": 1, "vector": [1, 2], "text": "from the program"}])
        tab = open_tab(uri)
        tab.open(fragment)
        tab.shows("Embedded store")
        assert "token" not in tab.page.url
        tab.open("/collections/default/notes/data")
        tab.page.reload()
        tab.shows("from the program")
        tab.open("/import?into=notes")
        file = {"name": "more.jsonl", "mimeType": "text/plain", "buffer": b'{"id": 2, "vector": [3, 4], "text": "new"}'}
        tab.page.set_input_files("input[type=file]", file)  # type: ignore[arg-type]
        confirm(tab, "Import 1 row", "of 2 rows")
        assert client.get("notes", [2], consistency_level="Strong")[0]["text"] == "new"

        late = open_tab(uri)
        late.open(fragment)
        late.shows("This link has expired")
        assert "401" in late.errors.pop()


@pytest.mark.soak
@pytest.mark.parametrize("is_offline", [False, True])
def test_demo_command_ends_in_the_console(
    open_tab: OpenTab, is_offline: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_offline:
        monkeypatch.setenv("HF_HUB_OFFLINE", "1")
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    with console_command("demo", "--ui") as (demo_uri, fragment):
        tab = open_tab(demo_uri)
        tab.open(fragment)
        tab.shows("10 hits in embedding + words")
        tab.field("Query").fill("draw a family tree")
        confirm(tab, "Search", "searched by words only" if is_offline else "treeviewx")
        tab.shows("10 hits in words" if is_offline else "10 hits in embedding + words")
        tab.page.close()


@pytest.mark.soak
def test_a_cluster_with_a_killed_node(tmp_path: Path, open_tab: OpenTab) -> None:
    counts = ("--coordinators", "1", "--streaming", "1", "--query", "2", "--data", "1", "--proxies", "1")
    up = Up(tmp_path, *counts, ready=False)
    try:
        up.wait_for("proxy 1", "data 1", "query 1", "query 2", "streaming 1", "coordinator 1")
        create(up.uri, "spread", {}, [{"id": key} for key in range(40)])
        rest(up.uri, "collections/flush", {"collectionName": "spread"})
        tab = open_tab(up.uri)
        tab.open("/")
        tab.shows("Leader")
        holder = tab.page.locator(".node", has_text="Query").filter(has_text="1 segment ")
        name = holder.locator("strong").inner_text()
        tab.check_accessible()

        (number,) = re.findall(rf"query (\d): Elanus \S+ {name.lower()} on", up.said())
        process_of(up, f"query-{number}").kill()
        expect(holder.locator("strong").filter(has_not_text=name)).to_be_visible()
        expect(tab.page.locator(".node.down strong").get_by_text(name, exact=True)).to_be_visible()
        tab.check_accessible()
        tab.open("/collections/default/spread/map")
        expect(tab.page.locator(".caption")).to_have_text(re.compile("^40 rows at "))
        tab.page.close()
    finally:
        up.end()


def test_row_policies_are_managed_and_applied(uri: str, open_tab: OpenTab) -> None:
    owner = {"owner": {"dataType": "VarChar", "elementTypeParams": {"max_length": 99}}}
    create(uri, "owned", owner, [{"id": key, "owner": ("ada", MARKUP)[key % 2]} for key in range(4)])
    tab = open_tab(uri)
    tab.open("/collections/default/owned/policies")
    tab.button("Prepare policies…").click()
    confirm(tab, "Prepare", "Policies can be prepared")
    tab.button("New policy").click()
    tab.field("Name").fill("own")
    tab.field("Stored rows").fill("owner > 1")
    confirm(tab, "Save", "a policy is one predicate")
    tab.check_accessible()
    tab.field("Stored rows").fill("owner == $current_principal_tags['name']")
    confirm(tab, "Save", "Saved own")
    tab.button("Set a tag").click()
    for label, text in {"Principal": MARKUP, "Tag": "name", "Value": json.dumps(MARKUP)}.items():
        tab.field(label).fill(text)
    confirm(tab, "Set", "Set name")
    tab.button("Turn on…").click()
    confirm(tab, "Turn on", "Row-level security is on")
    tab.check_accessible()

    go_to(tab, "Data")
    tab.shows("This collection has row-level security")
    tab.button("View as…").click()
    tab.field("Principal").fill(MARKUP)
    confirm(tab, "View", f"You read and write as the principal {MARKUP}")
    assert keys_shown(tab) == ["1", "3"]
    tab.check_accessible()
    confirm(tab, "Show all rows", "Row policies are skipped")
    assert keys_shown(tab) == ["0", "1", "2", "3"]
    assert not tab.page.evaluate("window.injected")


def test_passages_show_their_source_and_a_dropped_document_its_command(
    uri: str, open_tab: OpenTab, tmp_path: Path
) -> None:
    notes, model = tmp_path / "manuals", tmp_path / "model"
    notes.mkdir()
    model.mkdir()
    write_lookup(model)
    (notes / "kite.md").write_text("# Kite\n\n## Food\n\nThe kite eats <b>mice\n")
    write_pdf(notes / "owl.pdf", [["A cover."], ["The owl hunts at night."]])
    assert not run_command(["import", str(notes), "--to", uri, "--model", str(model), "--yes"])
    tab = open_tab(uri)
    page = tab.page
    tab.open("/")
    expect(page.locator("main .card").locator("visible=true").first).to_contain_text("Collections")
    expect(page.get_by_role("group", name="Largest collections").get_by_role("link").first).to_be_visible()
    tab.open("/collections/default/manuals/data")
    tab.shows("1–3 of 3 rows")
    cells = page.locator("tbody tr").first.locator("td:not(.select)").all_inner_texts()
    assert cells[:5] == ["The kite eats <b>mice", "kite.md", "null", "5", "Kite > Food"]
    tab.check_accessible()

    go_to(tab, "Search")
    tab.field("Query").fill("kite mice")
    tab.button("Search").click()
    hit = page.locator(".hits li").first
    expect(hit.locator(".row > *")).to_have_text(["kite.md:5", "Kite > Food"])
    expect(hit.locator("p")).to_have_text("The kite eats <b>mice")
    expect(hit.locator("p")).to_have_css("white-space", "pre-wrap")
    tab.shows("BM25 of path, text")
    expect(hit.locator("mark")).to_have_text(["kite", "mice"])
    expect(page.locator(".hits")).to_contain_text("owl.pdf, page 2")
    tab.check_accessible()

    tab.drop_files({"Ann's lease.pdf": "%PDF"})
    tab.shows(f"elanus import 'Ann'\\''s lease.pdf' --to {uri} --into manuals")
    tab.check_accessible()
    rest(uri, "collections/drop", {"collectionName": "manuals"})
