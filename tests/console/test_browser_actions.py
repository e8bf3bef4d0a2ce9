"""In a browser: the console changes only what was asked, and says only what is true."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from playwright.sync_api import Route, expect

import elanus
from tests.console.browser import OpenTab, Tab, confirm, go_to, keys_shown, open_as
from tests.console.requests import ROOT, create, rest
from tests.support.servers import LocalServer
from tests.support.services import pause_process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.long]

TEXT = {"dataType": "VarChar", "elementTypeParams": {"max_length": 99}}
PASSWORD = "secret-word"


def list_keys(uri: str, name: str, **more: Any) -> list[int]:
    return [
        row["id"] for row in rest(uri, "entities/query", {"collectionName": name, "consistencyLevel": "Strong"} | more)
    ]


def set_properties(uri: str, name: str, properties: dict[str, Any]) -> None:
    rest(uri, "collections/alter_properties", {"collectionName": name, "properties": properties})


def refuse(route: Route) -> None:
    route.fulfill(json={"code": 2, "message": "refused by the test"})


def add_user(uri: str, name: str, *grants: tuple[str, str, str]) -> None:
    """Create a user with a role of the same name, which has these privileges on a database and a collection."""
    rest(uri, "users/create", {"userName": name, "password": PASSWORD}, ROOT)
    rest(uri, "roles/create", {"roleName": name}, ROOT)
    rest(uri, "users/grant_role", {"userName": name, "roleName": name}, ROOT)
    for privilege, database, collection in grants:
        grant = {"roleName": name, "privilege": privilege, "dbName": database, "collectionName": collection}
        rest(uri, "roles/grant_privilege_v2", grant, ROOT)


def check_marked(tab: Tab, button: str, label: str, message: str) -> None:
    """Submit a form, and check that it gives this message and marks only the control with this label."""
    confirm(tab, button, message)
    expect(tab.field(label)).to_have_attribute("aria-invalid", "true")
    expect(tab.page.locator("[aria-invalid]")).to_have_count(1)


# --- actions of several calls ---------------------------------------------------------------------------------------
def test_a_refused_drop_leaves_the_partition_loaded(uri: str, open_tab: OpenTab) -> None:
    target = {"collectionName": "parted"}
    create(uri, "parted", {}, [{"id": 1}])
    rest(uri, "partitions/create", target | {"partitionName": "y2024"})
    rest(uri, "entities/insert", target | {"partitionName": "y2024", "data": [{"id": 2, "vector": [1, 2]}]})
    set_properties(uri, "parted", {"deletion_protection": True})
    tab = open_tab(uri)
    tab.open("/collections/default/parted/schema")
    tab.button("Drop partition y2024").click()
    tab.field("Type “y2024” to confirm").fill("y2024")
    confirm(tab, "Drop partition", "is protected")
    assert list_keys(uri, "parted") == [1, 2]

    set_properties(uri, "parted", {"deletion_protection": False})
    some = target | {"partitionNames": ["y2024"]}

    def refuse_once_released(route: Route) -> None:
        is_released = rest(uri, "collections/get_load_state", some)["loadState"] == "LoadStateNotLoad"
        if is_released:
            refuse(route)
        else:
            route.continue_()

    tab.page.route("**/partitions/drop", refuse_once_released)
    confirm(tab, "Drop partition", "refused by the test")
    assert rest(uri, "collections/get_load_state", some)["loadState"] != "LoadStateNotLoad"

    rest(uri, "partitions/release", some)
    tab.open("/collections/default/parted/schema")
    tab.shows("Partly loaded")


def test_turning_policies_off_and_on_keeps_them_forced(uri: str, open_tab: OpenTab) -> None:
    create(uri, "forced", {}, [{"id": 1}])
    set_properties(uri, "forced", {"rls.enabled": True, "rls.force": True})
    tab = open_tab(uri)
    tab.open("/collections/default/forced/policies")

    def change(label: str, state: str) -> str:
        tab.button(f"{label}…").click()
        confirm(tab, label, state)
        properties = rest(uri, "collections/describe", {"collectionName": "forced"})["properties"]
        return str(next(one["value"] for one in properties if one["key"] == "rls.force"))

    change("Turn off", "Off: policies are stored")
    assert change("Turn on", "On: each request") == "true"
    assert change("Allow skipping", "or skip the policies") == "false"
    change("Turn off", "Off: policies are stored")
    assert change("Turn on", "On: each request") == "false"


def test_a_creation_is_new_and_whole_or_does_not_happen(uri: str, open_tab: OpenTab) -> None:
    tab = open_tab(uri)

    def start_creation() -> None:
        tab.open("/collections")
        tab.button("New collection").click()
        tab.field("Name").fill("twice")

    start_creation()
    tab.page.route("**/collections/load", refuse, times=1)
    confirm(tab, "Create", "refused by the test")
    tab.shows("The new collection twice was dropped again")
    assert "twice" not in rest(uri, "collections/list")
    confirm(tab, "Create", "Created twice")
    start_creation()
    confirm(tab, "Create", "twice exists already")
    tab.field("Name").fill("slow")
    tab.page.route(
        "**/collections/load", lambda route: route.fulfill(json={"code": 10001, "message": "timeout"}), times=1
    )
    confirm(tab, "Create", "slow was created, but may not be loaded")
    assert "slow" in rest(uri, "collections/list")
    tab.open("/collections/default/twice/schema")
    tab.button("New partition").click()
    tab.field("Name").fill("_default")
    confirm(tab, "Create", "_default exists already")


def test_a_user_without_load_indexes_a_new_collection_and_drops_a_partition(guarded: str, open_tab: OpenTab) -> None:
    privileges = ("CreateCollection", "CreateIndex", "DropPartition", "Release", "ShowPartitions", "GetLoadState")
    add_user(guarded, "maker", *((one, "default", "*") for one in privileges))
    tab, target = open_as(open_tab(guarded), f"maker:{PASSWORD}", "/collections"), {"collectionName": "made"}
    tab.button("New collection").click()
    tab.field("Name").fill("made")
    confirm(tab, "Create", "Created made. Loading it needs the privilege Load.")
    assert rest(guarded, "indexes/list", target, ROOT) == ["vector"]

    for name in ("first", "second"):
        rest(guarded, "partitions/create", target | {"partitionName": name}, ROOT)
    rest(guarded, "collections/load", target, ROOT)
    wait_until(lambda: rest(guarded, "collections/get_load_state", target, ROOT)["loadState"] == "LoadStateLoaded")

    def drop(name: str, message: str) -> None:
        tab.open("/collections/default/made/schema")
        tab.button(f"Drop partition {name}").click()
        tab.field(f"Type “{name}” to confirm").fill(name)
        confirm(tab, "Drop partition", message)

    drop("first", "Dropped first")
    tab.page.route("**/partitions/drop", refuse)
    tab.page.route("**/partitions/drop", lambda route: route.continue_(), times=1)  # The newer route goes first.
    drop("second", "second may be released")
    assert "403" in tab.errors.pop()


def test_an_import_that_may_not_write_leaves_no_collection(guarded: str, open_tab: OpenTab) -> None:
    add_user(guarded, "creator", *((one, "default", "*") for one in ("DatabaseAdmin", "CreateIndex", "Load")))
    tab = open_as(open_tab(guarded), f"creator:{PASSWORD}", "/import")
    tab.drop_files({"unfilled.csv": "id,name\n1,kite"})
    confirm(tab, "Import 1 row", "PrivilegeInsert")
    assert "403" in tab.errors.pop()
    assert "unfilled" not in rest(guarded, "collections/list", {}, ROOT)


# --- confirmations and undo -----------------------------------------------------------------------------------------
def test_grants_and_roles_go_only_after_a_confirmation(guarded: str, open_tab: OpenTab) -> None:
    add_user(guarded, "kept", ("Query", "default", "shared"), ("Search", "default", "shared"))
    tab = open_as(open_tab(guarded), ROOT, "/access?role=kept")

    def list_grants() -> list[str]:
        return [grant["privilege"] for grant in rest(guarded, "roles/describe", {"roleName": "kept"}, ROOT)]

    confirm(tab, "Revoke Query", "lose this privilege on default.shared")
    assert list_grants() == ["Query", "Search"]
    confirm(tab, "Revoke", "Revoked Query")
    assert list_grants() == ["Search"]
    tab.button("Grant").click()
    tab.field("Privilege or group").fill("Query")
    tab.field("Collection").fill("shraed")
    confirm(tab, "Grant", "You see no collection shraed")

    tab.open("/access?user=kept")
    confirm(tab, "Remove the role kept", "kept loses its privileges")
    assert rest(guarded, "users/describe", {"userName": "kept"}, ROOT) == ["kept"]
    confirm(tab, "Remove role", "No roles, besides public")
    tab.open("/access?user=nobody")
    tab.shows("There is no user nobody")


def test_a_failed_undo_is_tried_again(uri: str, open_tab: OpenTab) -> None:
    create(uri, "undoing", {}, [{"id": key} for key in range(52)])
    tab = open_tab(uri)
    tab.open("/collections/default/undoing/data")
    confirm(tab, "Next page", "51–52 of 52 rows")
    tab.button("51").click()
    tab.button("Delete").click()
    confirm(tab, "Delete row", "51–51 of 51 rows")
    tab.page.route("**/elanus/undelete", refuse, times=1)
    confirm(tab, "Undo", "refused by the test")
    confirm(tab, "Undo", "1–50 of 52 rows")
    expect(tab.button("Undo")).to_have_count(0)

    confirm(tab, "Next page", "51–52 of 52 rows")
    rest(uri, "entities/delete", {"collectionName": "undoing", "filter": "id in [0, 51]"})
    tab.button("50").click()
    tab.button("Delete").click()
    confirm(tab, "Delete row", "1–49 of 49 rows")
    for key in (1, 2):
        tab.field(f"Select {key}").check()
    rest(uri, "entities/delete", {"collectionName": "undoing", "filter": "id in [1]"})
    tab.button("Delete selected").click()
    confirm(tab, "Delete 2 rows", "Deleted 1 row of 2.")

    tab.field("Select 3").check()
    tab.button("Delete selected").click()
    tab.page.route("**/entities/query", refuse, times=1)
    confirm(tab, "Delete row", "Deleted up to 1 row")
    assert list_keys(uri, "undoing", filter="id == 3") == []


# --- messages and figures -------------------------------------------------------------------------------------------
def test_a_frozen_server_is_not_healthy(serve: Callable[..., LocalServer], open_tab: OpenTab) -> None:
    server = serve("--set", "monitoring.slow_query_s=0")
    tab = open_tab(server.uri)
    tab.open("/")
    health = tab.page.locator(".page-header").get_by_role("status")
    expect(health).to_have_text(re.compile("Healthy|Needs attention"))
    pause_process(server.process.pid)
    tab.page.evaluate("window.timeout = AbortSignal.timeout; AbortSignal.timeout = ms => timeout(ms / 20); null")
    expect(health).to_have_text("No connection")
    tab.shows("did not respond in time")
    tab.page.evaluate("AbortSignal.timeout = timeout; null")
    os.kill(server.process.pid, signal.SIGCONT)
    expect(health).not_to_have_text("No connection")
    tab.open("/slow-queries")
    tab.shows("Searches and queries that took at least 0 ms")


def test_an_expired_key_and_a_refused_log_level_are_shown_as_such(guarded: str, open_tab: OpenTab) -> None:
    key = {"userName": "root", "description": "a long text " * 10, "expiresInSeconds": 1}
    rest(guarded, "elanus/keys/create", key, ROOT)
    tab = open_tab(guarded, viewport={"width": 1280, "height": 860})
    tab.page.add_init_script("{ const now = Date.now; Date.now = () => now() + 2000; }")
    open_as(tab, ROOT, "/access")
    tab.shows("Expired")
    expect(tab.page.get_by_role("button", name="Revoke the key")).to_be_in_viewport(ratio=1)
    tab.open("/settings")
    levels = tab.page.get_by_role("combobox", name="Log level")
    level = levels.input_value()
    tab.page.route("**/elanus/log_level", refuse)
    levels.select_option("debug")
    tab.shows("refused by the test")
    expect(levels).to_have_value(level)


def test_counts_that_are_not_exact_say_so(uri: str, open_tab: OpenTab) -> None:
    create(uri, "counted", {}, [{"id": key} for key in range(3)])
    tab = open_tab(uri)
    for view in ("/", "/collections", "/collections/default/counted/segments", "/collections/default/counted/schema"):
        tab.open(view)
        tab.shows("may include deleted rows, and they include rows that a row policy hides")


def test_a_text_is_searched_as_typed_and_its_correction_is_a_link(uri: str, open_tab: OpenTab) -> None:
    rows = [{"id": 1, "text": "A kestrel hovers over the field"}, {"id": 2, "text": "An owl sleeps in the barn"}]
    with closing(elanus.connect(uri)) as client:
        elanus.import_table(client, "birds", rows, words="text", progress=False)
        assert elanus.search_text(client, "birds", "owl")
    tab = open_tab(uri)
    tab.open("/collections/default/birds/search?q=kestrle+<b>")
    tab.shows("0 hits in words")
    tab.shows("searched as typed")
    expect(tab.page.locator(".code")).not_to_contain_text("correct_typos")
    tab.check_accessible()
    with tab.page.expect_request_finished(lambda request: "correct_typos" in (request.post_data or "")):
        tab.page.get_by_role("link", name="Search for “kestrel <b>” instead").click()
    expect(tab.page.locator(".hits mark")).to_have_text("kestrel")
    expect(tab.field("Query")).to_have_value("kestrel <b>")
    expect(tab.page.get_by_text("searched as typed")).to_have_count(0)

    searches: list[str | None] = []

    def allow_one(route: Route) -> None:
        searches.append(route.request.post_data)
        if len(searches) > 1:
            refuse(route)
        else:
            route.continue_()

    tab.page.route("**/elanus/explain/search", allow_one)
    tab.open("/collections/default/birds/search?q=owl")
    assert keys_shown(tab, ".hits") == ["2"]


def test_the_map_follows_writes_and_exports_its_own_filter(uri: str, open_tab: OpenTab) -> None:
    create(uri, "mapped", {}, [{"id": key} for key in range(20)])
    tab = open_tab(uri)
    caption, view = tab.page.locator(".caption"), "/collections/default/mapped/map?filter=id+<+3&only=id+>+4"
    tab.open(view)
    expect(caption).to_contain_text("15 rows")
    rest(uri, "entities/insert", {"collectionName": "mapped", "data": [{"id": 99, "vector": [2, 1]}]})
    tab.open(view)
    expect(caption).to_contain_text("16 rows")
    expect(caption.get_by_text("Out of date")).to_be_hidden()
    tab.button("Export").click()
    expect(tab.field("Filter")).to_have_value("id > 4")
    tab.field("Filter").fill("id >")
    confirm(tab, "Download", "The filter is incomplete")


def test_a_small_change_only_marks_the_map(uri: str, open_tab: OpenTab) -> None:
    create(uri, "steady", {"kind": TEXT}, [{"id": key, "kind": "rare" if key < 2 else "common"} for key in range(50)])
    tab = open_tab(uri)
    caption, view = tab.page.locator(".caption"), "/collections/default/steady/map?colour=kind"

    def check(rows: str, *, is_outdated: bool) -> None:
        expect(caption).to_contain_text(rows)
        expect(caption.get_by_text("Out of date")).to_be_visible(visible=is_outdated)

    tab.open(view)
    rest(uri, "entities/insert", {"collectionName": "steady", "data": [{"id": 50, "vector": [2, 1], "kind": "new"}]})
    tab.open(view)
    check("50 rows", is_outdated=True)
    tab.drop_files({"one.jsonl": json.dumps({"id": 51, "vector": [3, 1], "kind": "new"})})
    confirm(tab, "Import 1 row", "of 52 rows")
    tab.open(view)
    check("52 rows", is_outdated=False)

    tab.page.get_by_title("rare").click()
    tab.page.locator(".hits [data-key='0']").click()
    tab.button("Edit").click()
    tab.field("kind VarChar").fill("edited")
    tab.button("Save").click()
    check("52 rows", is_outdated=True)
    tab.shows("2 rows selected")
    tab.open(view)
    check("52 rows", is_outdated=True)


@pytest.mark.soak
def test_a_wrong_value_names_its_field_and_the_expected_form(uri: str, open_tab: OpenTab) -> None:
    fields: dict[str, dict[str, Any]] = {"price": {"dataType": "Float"}, "sold": {"dataType": "Timestamptz"}}
    fields["doc"] = {"dataType": "JSON", "nullable": True}
    row = {"id": 1, "price": 2.2, "sold": "2024-01-01T00:00:00Z", "v": "hidden"}
    create(uri, "typed", fields, [row], enableDynamicField=True)
    added = {"fieldName": "v", "dataType": "Int64", "nullable": True}
    rest(uri, "collections/fields/add", {"collectionName": "typed", "schema": added})
    tab = open_tab(uri)
    tab.open("/collections/default/typed/data")
    expect(tab.page.locator("tbody td").last).to_have_text("null")
    tab.button("Export").click()
    tab.field("Format").select_option("jsonl")
    with tab.page.expect_download() as download:
        tab.button("Download").click()
    assert json.loads(download.value.path().read_text())["price"] == 2.2

    tab.button("Insert row").click()
    steps = [
        ("id Int64", '"abc"', "id must be a whole number from", "2"),
        ("vector FloatVector(2)", "[1, 2, 3]", "vector must be a list of 2 numbers", "[1, 2]"),
        ("price Float", "12,5", "price must be a number, such as 12.5", "12.5"),
        ("sold Timestamptz", "2024-02-30", "sold must be a date that exists", "2024-02-29"),
    ]
    for label, wrong, message, right in steps:
        tab.field(label).fill(wrong)
        check_marked(tab, "Insert", label, message)
        tab.field(label).fill(right)
    confirm(tab, "Insert", "of 2 rows")
    tab.open("/collections/default/typed/search?by=vector&q=1,2,3")
    tab.shows("The query for vector must be a list of 2 numbers")

    go_to(tab, "Schema")
    for message in ("Building an index on doc", "doc has this index already"):
        tab.button("Create index").click()
        tab.field("Field").select_option("doc")
        confirm(tab, "Create index", message)
    tab.open("/collections/default/typed/policies")
    tab.button("Set a tag").click()
    for label, text in {"Principal": "ada", "Tag": "team", "Value": "sales"}.items():
        tab.field(label).fill(text)
    confirm(tab, "Set", '"sales"')
    confirm(tab, "Delete the tag team", "no longer have a value for ada")
    confirm(tab, "Delete tag", "No tags.")


# --- snapshots and history ------------------------------------------------------------------------------------------
def test_a_snapshot_is_restored_also_after_its_collection_was_dropped(uri: str, open_tab: OpenTab) -> None:
    create(uri, "saved", {}, [{"id": 1}, {"id": 2}])
    rest(uri, "snapshots/create", {"collectionName": "saved", "snapshotName": "monday"})
    rest(uri, "entities/delete", {"collectionName": "saved", "filter": "id == 1"})
    tab = open_tab(uri)

    def restore_as(name: str) -> None:
        expect(tab.field("Restore from").locator(":checked")).to_contain_text("The snapshot monday of")
        tab.field("New collection").fill(name)
        confirm(tab, "Restore", "1–2 of 2 rows")
        expect(tab.page.get_by_role("heading", level=1)).to_have_text(name)

    tab.open("/collections/default/saved/schema")
    tab.button("Restore snapshot monday").click()
    restore_as("saved_first")
    tab.open("/collections/default/saved/schema")
    tab.button("More actions").click()
    confirm(tab, "Drop…", "The snapshots stay and can be restored")
    tab.page.keyboard.type("saved\n")
    tab.shows("The snapshot monday of")

    create(uri, "saved", {}, [{"id": 3}])
    tab.open("/collections/default/saved/schema")
    tab.shows("No snapshots")
    tab.open("/collections")
    tab.check_accessible()
    tab.button("Restore…").click()
    restore_as("saved_second")


@pytest.mark.parametrize("older", ["dropped", "live"])
def test_an_action_reaches_its_own_of_two_snapshots_with_the_same_names(
    uri: str, open_tab: OpenTab, older: str
) -> None:
    name, nightly = f"docs_{older}", {"snapshotName": "nightly"}
    rest(uri, "databases/create", database := {"dbName": name})
    target, successor = database | {"collectionName": name}, database | {"collectionName": "successor"}
    for key, one in enumerate((target, successor) if older == "dropped" else (successor, target)):
        rest(uri, "collections/create", one | {"dimension": 2})
        rest(uri, "entities/insert", one | {"data": [{"id": key, "vector": [1, 2]}]})
        rest(uri, "snapshots/create", one | nightly)
    rest(uri, "collections/drop", target)
    rest(uri, "collections/rename", successor | {"newCollectionName": name})
    rest(uri, "aliases/create", target | {"aliasName": "current"})
    tab = open_tab(uri)

    def click(view: str, row: str, button: str) -> None:
        tab.open(view)
        tab.page.locator("tr, li").filter(has_text=row).get_by_role("button", name=button).click()

    tab.open(f"/collections/{name}/current/schema")
    expect(tab.page.get_by_role("list", name="Snapshots")).to_have_text("nightly")
    place = ("/collections", name) if older == "dropped" else (f"/collections/{name}/{name}/schema", "nightly")
    click(*place, "Restore")
    confirm(tab, "Restore", "1–1 of 1 row")
    assert keys_shown(tab) == ["0"]
    click(*place, "Drop snapshot")
    tab.field("Type “nightly” to confirm").fill("nightly")
    confirm(tab, "Drop snapshot", "Dropped nightly")
    assert [one["dropped"] for one in rest(uri, "elanus/history", target)["snapshots"]] == [older == "live"]
    rest(uri, "snapshots/drop", target | nightly)


@pytest.mark.soak
def test_the_earliest_time_that_is_shown_can_be_restored(uri: str, open_tab: OpenTab) -> None:
    create(uri, "timed", {}, [{"id": 1}])
    history = {"collectionName": "timed"}
    wait_until(
        lambda: len({rest(uri, "elanus/history", history)["ranges"][0][end][:19] for end in ("earliest", "latest")}) > 1
    )
    tab = open_tab(uri, timezone_id="Asia/Kolkata")
    tab.open("/collections/default/timed/data")
    tab.button("More actions").click()
    tab.button("Restore…").click()
    earliest = tab.page.get_by_role("dialog").locator("tbody td").first.inner_text()
    tab.field("As of (local time)").fill("2020-01-02T03:04:05")
    confirm(tab, "Restore", "as of 2020-01-02 03:04:05 is not available")
    tab.field("As of (local time)").fill(earliest.replace(" ", "T").removesuffix(":00"))
    confirm(tab, "Restore", "Restored as timed_restored")


# --- privileges -----------------------------------------------------------------------------------------------------
def test_the_administrator_of_another_database_has_its_controls(guarded: str, open_tab: OpenTab) -> None:
    rest(guarded, "databases/create", {"dbName": "sales"}, ROOT)
    old = {"dbName": "sales", "collectionName": "old"}
    rest(guarded, "collections/create", old | {"dimension": 2}, ROOT)
    rest(guarded, "snapshots/create", old | {"snapshotName": "last"}, ROOT)
    rest(guarded, "collections/drop", old, ROOT)
    privileges = ("DatabaseAdmin", "CollectionAdmin", "ListSnapshots", "RestoreSnapshot")
    add_user(guarded, "seller", *((one, "sales", "*") for one in privileges))
    tab = open_as(open_tab(guarded), f"seller:{PASSWORD}", "/collections")
    tab.button("Restore…").click()
    confirm(tab, "Restore", "Restored as old_restored")
    go_to(tab, "Collections")
    tab.button("New collection").click()
    tab.field("Name").fill("orders")
    confirm(tab, "Create", "Created orders")
    assert "orders" in rest(guarded, "collections/list", {"dbName": "sales"}, ROOT)
    for view in ("/requests", "/import"):
        tab.open(view)
        expect(tab.page.get_by_role("combobox", name="Database")).to_have_value("sales")
    listed = {"code": 0, "data": [*(f"other_{number}" for number in range(64)), "sales"]}
    tab.page.route("**/databases/list", lambda route: route.fulfill(json=listed))
    tab.open("/import")
    expect(tab.page.get_by_role("combobox", name="Database")).to_have_value("sales")


def test_a_collection_opens_on_a_tab_that_its_user_may_see(guarded: str, open_tab: OpenTab) -> None:
    add_user(guarded, "seeker", ("Search", "default", "shared"))
    tab = open_as(open_tab(guarded), f"seeker:{PASSWORD}", "/collections")
    expect(tab.page.get_by_role("link", name="Settings")).to_have_count(0)
    tab.page.get_by_role("link", name="shared").click()
    expect(tab.page.get_by_role("navigation", name="Collection").get_by_role("link")).to_have_text(["Search", "Schema"])
    tab.field("Query").fill("1, 2")
    confirm(tab, "Search", "5 hits in vector")

    grant = {"roleName": "public", "privilege": "DescribeCollection", "dbName": "*", "collectionName": "*"}
    rest(guarded, "roles/revoke_privilege_v2", grant, ROOT)
    try:
        tab.open("/collections/default/shared")
        tab.shows("Ask an administrator for the DescribeCollection privilege")
        tab.open("/requests")
        confirm(tab, "Send", '"shared"')
    finally:
        rest(guarded, "roles/grant_privilege_v2", grant, ROOT)


# --- imports --------------------------------------------------------------------------------------------------------
@pytest.mark.soak
def test_a_proposal_marks_the_control_at_fault_or_is_imported(uri: str, open_tab: OpenTab) -> None:
    create(uri, "taken", {}, [{"id": 1}])
    tab = open_tab(uri)
    tab.open("/")
    table = "id,kind,note,size\n1,bird,a small bird of prey that hovers,300\n2,bird,a large bird of prey that dives,"
    tab.drop_files({"птицы.csv": table, "second.csv": table})
    tab.shows("Only птицы.csv is read")
    expect(tab.field("Collection")).to_have_value("field")

    def check(label: str, message: str) -> None:
        check_marked(tab, "Import 2 rows", label, message)

    tab.field("Collection").fill("taken")
    check("Collection", "exists already")
    tab.field("Collection").fill("marked")
    tab.field("Primary key: kind").check()
    check("Primary key: kind", "repeats the key kind")
    tab.field("Primary key: id").check()
    tab.field("Type of size").select_option("INT8")
    check("Type of size", "1 row cannot be imported")
    tab.field("Type of size").select_option("INT16")
    tab.field("Nullable: size").uncheck()
    check("Nullable: size", "a value is required")
    tab.field("Nullable: size").check()
    tab.field("Field name of kind").fill("and")
    check("Field name of kind", "keyword")
    tab.field("Field name of kind").fill("size")
    check("Field name of kind", "Two fields have the name size")
    tab.field("Field name of size").fill("kind")
    check("Field name of kind", "cannot swap its name")
    tab.field("Field name of kind").fill("class")
    tab.field("Import note").uncheck()
    check("Full-text search on", "To search note")
    tab.check_accessible()
    tab.field("Full-text search on").select_option("")
    confirm(tab, "Import 2 rows", "1–2 of 2 rows")

    tab.button("Insert row").click()
    tab.field("id Int64").fill("3")
    confirm(tab, "Insert", "of 3 rows")


def test_an_import_says_how_many_rows_it_adds_and_replaces(uri: str, open_tab: OpenTab) -> None:
    create(uri, "refilled", {"name": TEXT}, [{"id": key, "name": "old"} for key in range(3)])
    tab = open_tab(uri)
    tab.open("/collections/default/refilled/data")
    tab.drop_files(
        {"more.jsonl": "\n".join(json.dumps({"id": key, "name": "new", "vector": [1, 2]}) for key in (1, 2, 3))}
    )
    tab.shows("This adds 1 row and replaces 2.")
    confirm(tab, "Import 3 rows", "Imported 3 rows: 1 added, 2 replaced")
    tab.shows("1–4 of 4 rows")
    assert list_keys(uri, "refilled", filter='name == "new"') == [1, 2, 3]
