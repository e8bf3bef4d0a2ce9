/** The list of all collections. One request brings them all; they are filtered and sorted in the page. */

/** @import {Column} from "../../components/blocks.js" */
/** @import {Context} from "../../lib/router.js" */
/** @import {CollectionStatus} from "../../lib/status.js" */
import { empty, pageHeader, stateBadge, table } from "../../components/blocks.js";
import { button, input, menu } from "../../components/controls.js";
import { icon } from "../../components/icons.js";
import { fill, h } from "../../lib/dom.js";
import { bytes, count, counted, percent, sentenceCase } from "../../lib/format.js";
import { collectionHref, navigate, remember } from "../../lib/router.js";
import { fetchStatus } from "../../lib/status.js";
import { openCreateCollection } from "./create.js";
import { droppedCard } from "./history.js";
import { loadDemo, welcome } from "./welcome.js";

const PAGE_ROWS = 100;
/** @type {Record<string, string>} */
const TONES = { loaded: "good", loading: "warn", quarantined: "bad" };
/** @type {Record<string, (one: CollectionStatus) => string | number>} */
const KEYS = {
  name: (one) => one.name.toLowerCase(),
  database: (one) => one.database,
  state: (one) => one.state,
  rows: (one) => one.rows,
  segments: (one) => one.sealedSegments + one.growingSegments,
  indexed: (one) =>
    one.indexedRows + one.unindexedRows ? one.indexedRows / (one.indexedRows + one.unindexedRows) : -1,
  size: (one) => one.dataBytes + one.indexBytes,
};

/** @param {CollectionStatus} one */
const linkTo = (one) => collectionHref({ dbName: one.database, collectionName: one.name });

/** @param {Context} context */
export async function render(context) {
  const [{ collections, totals, health, warnings }, dropped] = await Promise.all([
    fetchStatus(true, context.signal),
    droppedCard(context),
  ]);
  if (health === "unavailable") throw new Error(`The collections cannot be listed: ${warnings[0]?.message}`);
  if (!collections.length) return h("div", "page", pageHeader("Collections", null), dropped, welcome(context));
  const { query, can } = context;
  const state = {
    sort: Object.hasOwn(KEYS, query.get("sort") ?? "") ? `${query.get("sort")}` : "name",
    desc: query.has("desc"),
  };
  const box = input({
    value: query.get("q"),
    "aria-label": "Find by name",
    placeholder: "Find by name",
    oninput: () => show(),
  });
  const list = h("div");

  /** @type {(key: string, cell: Column<CollectionStatus>["cell"], kind?: string) => Column<CollectionStatus>} */
  const column = (key, cell, kind) => {
    const toggle = () => {
      Object.assign(state, { sort: key, desc: state.sort === key ? !state.desc : kind === "number" });
      show();
      /** @type {HTMLElement} */ (list.querySelector("[aria-sort] button")).focus();
    };
    const order = state.sort !== key ? "" : state.desc ? "desc" : "asc";
    return { title: sentenceCase(key), cell, kind, sort: { order, toggle } };
  };

  function show(limit = PAGE_ROWS) {
    const wanted = box.value.trim().toLowerCase();
    const key = KEYS[state.sort];
    const found = collections.filter((one) => one.name.toLowerCase().includes(wanted));
    found.sort((a, b) => (Number(key(a) > key(b)) - Number(key(a) < key(b))) * (state.desc ? -1 : 1));
    const columns = [
      column("name", (one) => h("a", { class: "strong", href: linkTo(one) }, one.name)),
      collections.some((one) => one.database !== "default") && column("database", (one) => one.database),
      column("state", (one) => stateBadge(sentenceCase(one.state), TONES[one.state])),
      column("rows", (one) => count(one.rows), "number"),
      column("segments", (one) => count(Number(KEYS.segments(one))), "number"),
      column("indexed", (one) => (Number(KEYS.indexed(one)) < 0 ? "–" : percent(Number(KEYS.indexed(one)))), "number"),
      column("size", (one) => bytes(Number(KEYS.size(one))), "number"),
    ];
    const more = found.length > limit && button("Show more", () => show(limit + 5 * PAGE_ROWS), { kind: "small" });
    const rows = table("Collections", columns, found.slice(0, limit), (one) => navigate(linkTo(one)));
    const footer = more && h("footer", "", `${count(limit)} of ${count(found.length)}`, more);
    fill(
      list,
      found.length ? [rows, footer] : empty("search", "No collection has that name", "Try a part of the name."),
    );
    if (list.isConnected) remember({ q: box.value, sort: state.sort, desc: state.desc }, "replaceState");
  }

  show();
  const actions = can("CreateCollection") && [
    menu("More", [button("Load the demo data", loadDemo, { icon: "play" })]),
    h("a", { class: "button", href: "#/import" }, icon("upload"), "Import a file"),
    button("New collection", openCreateCollection, { kind: "primary", icon: "plus" }),
  ];
  const summary = `${counted(collections.length, "collection")} · ${counted(totals.rows, "row")} · ${bytes(totals.diskBytes)}`;
  const finder = h("div", "with-icon finder", icon("search"), box);
  return h("div", "page", pageHeader("Collections", summary, actions), finder, h("div", "card", list), dropped);
}
