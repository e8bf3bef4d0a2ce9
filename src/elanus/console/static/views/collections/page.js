/** The page of one collection: its header and actions, and the tab that the URL names. */

/** @import {IconName} from "../../components/icons.js" */
/** @import {Child} from "../../lib/dom.js" */
/** @import {Context} from "../../lib/router.js" */
/** @import {Collection} from "../../lib/schema.js" */
import { empty, failure, forbidden, loading, pageHeader, stateBadge } from "../../components/blocks.js";
import { button, menu } from "../../components/controls.js";
import { confirmDestroy } from "../../components/dialog.js";
import { icon } from "../../components/icons.js";
import { reportFailure, toast } from "../../components/toast.js";
import { call, LONG_TIMEOUT_S } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { counted } from "../../lib/format.js";
import { collectionHref, current, href, navigate, refresh } from "../../lib/router.js";
import { describe, isVector } from "../../lib/schema.js";
import { poll } from "../../lib/tasks.js";
import { openExport } from "./export.js";
import { offerRestore, undoNote } from "./history.js";
import * as policies from "./policies.js";

/**
 * A tab. `reads` means that it needs the collection to be loaded.
 * @typedef {object} Tab
 * @property {IconName} name
 * @property {string} title
 * @property {string} privilege
 * @property {boolean} [reads]
 * @property {() => Promise<{render: (context: Context, collection: Collection) => Promise<Child>}>} load
 */

/** @type {Tab[]} */
const TABS = [
  { name: "data", title: "Data", privilege: "Query", reads: true, load: () => import("../data/page.js") },
  { name: "search", title: "Search", privilege: "Search", reads: true, load: () => import("../search/page.js") },
  { name: "map", title: "Map", privilege: "Query", reads: true, load: () => import("../map/page.js") },
  { name: "schema", title: "Schema", privilege: "DescribeCollection", load: () => import("./schema.js") },
  { name: "segments", title: "Segments", privilege: "GetStatistics", load: () => import("./segments.js") },
  { name: "policies", title: "Policies", privilege: "ViewRLS", load: async () => policies },
];
/** @type {Record<string, [string, string]>} */
const STATES = {
  LoadStateLoaded: ["Loaded", "good"],
  LoadStateLoading: ["Loading", "warn"],
  LoadStateNotLoad: ["Released", ""],
};
/** @type {[string, string]} */
const PARTLY_LOADED = ["Partly loaded", "warn"];

/** @param {Context} context */
export async function render(context) {
  const [, dbName, collectionName, name] = context.path;
  const offered = TABS.filter((one) => context.can(one.privilege));
  if (!context.can("DescribeCollection")) {
    return h("div", "page", pageHeader(collectionName, null), forbidden("DescribeCollection"));
  }
  const tab = TABS.find((one) => one.name === name) ?? offered[0];
  const [collection] = await Promise.all([describe({ dbName, collectionName }, context.signal), tab.load()]);
  const links = offered.map((one) => {
    const attributes = { href: collectionHref(collection.target, one.name), "aria-current": one === tab && "page" };
    return h("a", attributes, icon(one.name), one.title);
  });
  const [body, isPartlyLoaded] = await Promise.all([
    content(context, collection, tab).catch(failure),
    hasReleasedPartition(context, collection).catch(() => false),
  ]);
  const tabs = h("nav", { class: "tabs", "aria-label": "Collection" }, links);
  return h("div", `page ${tab.name}-tab`, header(context, collection, tab, isPartlyLoaded), tabs, body);
}

/**
 * Return whether a collection that counts as loaded leaves a partition out of its reads.
 * @param {Context} context
 * @param {Collection} collection
 */
async function hasReleasedPartition({ can, signal }, { target, described }) {
  if (described.load !== "LoadStateLoaded" || described.partitionsNum < 2 || !can("ShowPartitions")) return false;
  const partitionNames = await call("partitions/list", target, { signal });
  const { loadState } = await call("collections/get_load_state", { ...target, partitionNames }, { signal });
  return loadState === "LoadStateNotLoad";
}

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {Tab} tab
 */
async function content(context, collection, tab) {
  const { load } = collection.described;
  if (!context.can(tab.privilege)) return forbidden(tab.privilege);
  if (load === "LoadStateLoading") {
    /** @param {AbortSignal} signal */
    const check = async (signal) => {
      const { loadState } = await call("collections/get_load_state", collection.target, { signal });
      const isInUse = document.querySelector("dialog[open], .menu:popover-open"); // A refresh would close it.
      if (loadState !== load && !isInUse) refresh();
    };
    poll(context.signal, 500, check, reportFailure);
    if (tab.reads) return loading("Loading the collection into memory…");
  }
  if (load === "LoadStateNotLoad" && tab.reads) return notLoaded(context, collection);
  const view = await tab.load();
  if (!collection.isProtected || !tab.reads) return view.render(context, collection);
  if (!collection.target.rlsPrincipal && !collection.target.skipRls) return policies.askForViewer(context, collection);
  return [policies.viewerNotice(context, collection), await view.render(context, collection).catch(failure)];
}

/**
 * @param {Context} context
 * @param {Collection} collection
 */
function notLoaded({ can }, collection) {
  const title = "This collection is not loaded";
  const indexed = new Set(collection.described.indexes.map((/** @type {any} */ index) => index.fieldName));
  if (collection.fields.some((field) => isVector(field) && !indexed.has(field.name))) {
    const link = h(
      "a",
      { class: "button primary", href: collectionHref(collection.target, "schema") },
      "Create an index",
    );
    return empty("collections", title, "Its vector fields need indexes before it can be loaded.", link);
  }
  const load = button("Load it", () => act(collection, "load", "Loading"), { kind: "primary" });
  const advice = can("Load")
    ? "Load it to read and search its rows."
    : "Ask a user with the Load privilege to load it.";
  return empty("collections", title, advice, can("Load") && load);
}

/**
 * @param {Collection} collection
 * @param {string} route
 * @param {string} done
 */
async function act({ target }, route, done) {
  await call(`collections/${route}`, target, { timeoutS: LONG_TIMEOUT_S });
  toast(`${done} ${target.collectionName}`);
  refresh();
}

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {Tab} tab
 * @param {boolean} isPartlyLoaded
 */
function header({ can }, collection, tab, isPartlyLoaded) {
  const { target, described, fields } = collection;
  const isReleased = described.load === "LoadStateNotLoad";
  const drop = async () =>
    confirmDestroy({
      title: `Drop ${target.collectionName}`,
      warning: `This deletes the collection with all its rows and indexes. ${await undoNote(can, target)}`,
      typed: target.collectionName,
      submit: "Drop collection",
      action: () => call("collections/drop", target).then(() => `Dropped ${target.collectionName}`),
      after: () => navigate("#/collections"),
    });
  const release = () =>
    confirmDestroy({
      title: `Release ${target.collectionName}`,
      warning: "The rows stay, but every search and query fails until the collection is loaded again.",
      submit: "Release collection",
      action: () =>
        call("collections/release", target, { timeoutS: LONG_TIMEOUT_S }).then(
          () => `Released ${target.collectionName}`,
        ),
    });
  // The map's URL also has the filter of the search whose hits it pins.
  const shownFilter = () => current().query.get(tab.name === "map" ? "only" : "filter") ?? "";
  const importing = href(["import"], { db: target.dbName, into: target.collectionName });
  const actions = [
    can("Insert") && h("a", { class: "button", href: importing }, icon("upload"), "Import"),
    can("Query") && !isReleased && button("Export", () => openExport(collection, shownFilter()), { icon: "download" }),
    menu("More actions", [
      can("Load") && (isReleased || isPartlyLoaded) && button("Load", () => act(collection, "load", "Loading")),
      can("Release") && !isReleased && button("Release…", release),
      can("Flush") && button("Flush", () => act(collection, "flush", "Flushed")),
      can("Compaction") && button("Compact", () => act(collection, "compact", "Started to compact")),
      can("ListSnapshots") && can("RestoreSnapshot") && button("Restore…", () => offerRestore(target)),
      can("DropCollection") && button("Drop…", drop, { kind: "destructive" }),
    ]),
  ];
  const state = isPartlyLoaded ? PARTLY_LOADED : STATES[described.load];
  const summary = [
    target.dbName !== "default" && `Database ${target.dbName}`,
    described.description,
    counted(fields.length, "field"),
    counted(described.shardsNum, "shard"),
    `${described.consistencyLevel} consistency`,
  ];
  const title = h("div", "row", h("h1", "", target.collectionName), state && stateBadge(...state));
  const heading = h("div", "", title, h("p", "subtitle", summary.filter(Boolean).join(" · ")));
  return h("header", "page-header", heading, h("div", "row", actions));
}
