/** The list of all collections. The server filters, sorts and pages it. */

/** @import {Column} from "../../components/blocks.js" */
/** @import {Context} from "../../lib/router.js" */
/** @import {CollectionStatus, Status} from "../../lib/status.js" */
import { empty, estimateNote, failure, pageHeader, stateBadge, table } from "../../components/blocks.js";
import { button, iconButton, input, menu } from "../../components/controls.js";
import { icon } from "../../components/icons.js";
import { isAbort } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { bytes, count, counted, percent, sentenceCase } from "../../lib/format.js";
import { collectionHref, navigate, remember } from "../../lib/router.js";
import { databasesWith } from "../../lib/session.js";
import { fetchStatus } from "../../lib/status.js";
import { latest } from "../../lib/tasks.js";
import { openCreateCollection } from "./create.js";
import { droppedCard } from "./history.js";
import { loadDemo, welcome } from "./welcome.js";

const PAGE_ROWS = 100;
/** @type {Record<string, string>} */
const TONES = { loaded: "good", loading: "warn", quarantined: "bad" };
const ORDERS = ["name", "database", "state", "rows", "segments", "indexed", "size"];

/** @param {CollectionStatus} collection */
const linkTo = (collection) => collectionHref({ dbName: collection.database, collectionName: collection.name });

/** @param {CollectionStatus} collection Small segments get no index, so they count as up to date. */
function indexedShare({ indexedRows, unindexedRows }) {
  if (unindexedRows) return percent(indexedRows / (indexedRows + unindexedRows));
  return indexedRows ? "Up to date" : "–";
}

/** @param {Context} context */
export async function render(context) {
  const { query, signal } = context;
  const order = { sort: ORDERS.find((key) => key === query.get("sort")) ?? "name", desc: query.has("desc") };
  let offset = 0;
  const box = input({
    value: query.get("q"),
    "aria-label": "Find by name",
    placeholder: "Find by name",
    oninput: () => load(0),
  });
  const list = h("div");
  const nextSignal = latest(signal);

  /** Fetch one collection more than a page, if there is a next one. */
  async function fetchPage() {
    const nameContains = box.value.trim();
    const page = { nameContains, orderBy: order.sort, descending: order.desc, offset, limit: PAGE_ROWS + 1 };
    const status = await fetchStatus(page, nextSignal());
    if (status.health === "unavailable") {
      throw new Error(`The collections cannot be listed: ${status.warnings[0]?.message}`);
    }
    return status;
  }

  /**
   * @param {number} newOffset
   * @param {string} [focused] A selector for the control that keeps the focus.
   */
  async function load(newOffset, focused) {
    offset = newOffset;
    remember({ q: box.value, ...order }, "replaceState");
    list.ariaBusy = "true";
    try {
      show(await fetchPage());
      if (focused) /** @type {HTMLElement | null} */ (list.querySelector(focused))?.focus();
    } catch (error) {
      if (isAbort(error)) return;
      fill(list, failure(error));
    }
    list.ariaBusy = null;
  }

  /** @type {(key: string, cell: Column<CollectionStatus>["cell"], kind?: string) => Column<CollectionStatus>} */
  const column = (key, cell, kind) => {
    const toggle = () => {
      Object.assign(order, { sort: key, desc: order.sort === key ? !order.desc : kind === "number" });
      load(0, "[aria-sort] button");
    };
    const direction = order.sort !== key ? "" : order.desc ? "desc" : "asc";
    return { title: sentenceCase(key), cell, kind, sort: { order: direction, toggle } };
  };

  /** @type {(icon: "left" | "right", label: string, to: number, isPossible: boolean) => HTMLElement} */
  const turn = (symbol, label, to, isPossible) =>
    iconButton(symbol, label, () => load(to, `[title="${label}"]`), { disabled: !isPossible, kind: "small" });

  /** @param {Status} status */
  function show({ collections, unlisted, totals }) {
    if (!collections.length && !offset) {
      fill(list, empty("search", "No collection has that name", "Try a part of the name."));
      return;
    }
    const databases = [...collections, ...unlisted.map((group) => group.sums)].map((one) => one.database);
    const columns = [
      column("name", (one) => h("a", { class: "strong", href: linkTo(one) }, one.name)),
      databases.some((name) => name !== "default") && column("database", (one) => one.database),
      column("state", (one) => stateBadge(sentenceCase(one.state), TONES[one.state])),
      column("rows", (one) => count(one.rows), "number"),
      column("segments", (one) => count(one.sealedSegments + one.growingSegments), "number"),
      column("indexed", indexedShare, "number"),
      column("size", (one) => bytes(one.dataBytes + one.indexBytes + one.growingBytes), "number"),
    ];
    const rows = collections.slice(0, PAGE_ROWS);
    const hasNext = collections.length > PAGE_ROWS;
    const ofAll = box.value.trim() ? "" : ` of ${count(totals.collections)}`;
    const range = h("span", { role: "status" }, `${count(offset + 1)}–${count(offset + rows.length)}${ofAll}`);
    const previous = turn("left", "Previous page", offset - PAGE_ROWS, offset > 0);
    const next = turn("right", "Next page", offset + PAGE_ROWS, hasNext);
    const footer = (offset > 0 || hasNext) && h("footer", "", range, h("div", "row", previous, next));
    fill(list, [table("Collections", columns, rows, (one) => navigate(linkTo(one))), footer]);
  }

  const [first, dropped, creatable] = await Promise.all([
    fetchPage(),
    droppedCard(signal),
    databasesWith("CreateCollection", signal),
  ]);
  const { totals } = first;
  if (!totals.collections) return h("div", "page", pageHeader("Collections", null), dropped, welcome(creatable));
  show(first);
  const actions = creatable.length > 0 && [
    menu("More", [button("Load the demo data", () => loadDemo(creatable[0]), { icon: "play" })]),
    h("a", { class: "button", href: "#/import" }, icon("upload"), "Import a file"),
    button("New collection", () => openCreateCollection(creatable), { kind: "primary", icon: "plus" }),
  ];
  const summary = `${counted(totals.collections, "collection")} · about ${counted(totals.rows, "row")} · ${bytes(totals.diskBytes)}`;
  const finder = h("div", "with-icon finder", icon("search"), box);
  return h(
    "div",
    "page",
    pageHeader("Collections", summary, actions),
    finder,
    h("div", "card", list),
    estimateNote(),
    dropped,
  );
}
