/** The building blocks of a page: headers, cards, badges, tables, and empty, loading and error states. */

/** @import {Child} from "../lib/dom.js" */
/** @import {IconName} from "./icons.js" */
import { ApiError, isAbort, messageOf } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { refresh } from "../lib/router.js";
import { button, copyButton } from "./controls.js";
import { icon } from "./icons.js";

/**
 * @param {Child} title
 * @param {Child} subtitle
 * @param {...Child} actions
 */
export function pageHeader(title, subtitle, ...actions) {
  const heading = h("div", "", h("h1", "", title), h("p", "subtitle", subtitle));
  return h("header", "page-header", heading, h("div", "row", ...actions));
}

/**
 * @param {string} title
 * @param {Child} aside Shown at the right of the title.
 * @param {...Child} children
 */
export function card(title, aside, ...children) {
  return h("section", "card", h("header", "", h("h2", "", title), h("div", "row muted", aside)), ...children);
}

/** @param {...Child} children The padded content of a card. */
export const padded = (...children) => h("div", "card-body", ...children);

/**
 * @param {Child} text
 * @param {string} [tone] good, warn, bad or accent.
 */
export const badge = (text, tone = "") => h("span", `badge ${tone}`, text);

/**
 * A state with a coloured dot.
 * @param {string} text
 * @param {string} [tone]
 */
export const stateBadge = (text, tone = "") => badge(text, `dot ${tone}`);

/**
 * @param {string} label
 * @param {Child} value
 * @param {Child} note
 */
export const tile = (label, value, note) =>
  h("div", "tile", h("span", "muted", label), h("strong", "", value), h("small", "", note));

/**
 * @param {string} label
 * @param {number | null} share From 0 to 1, or null if unknown.
 */
export const progress = (label, share) => h("progress", { "aria-label": label, max: 1, value: share });

/**
 * @param {"info" | "warn" | "bad" | "good"} tone
 * @param {...Child} children
 */
export function notice(tone, ...children) {
  /** @type {Record<string, IconName>} */
  const icons = { info: "info", good: "check" };
  const attributes = { class: `notice ${tone}`, role: tone === "bad" && "alert" };
  return h("div", attributes, icon(icons[tone] ?? "warning"), h("div", "", ...children));
}

/**
 * @param {IconName} name
 * @param {string} title
 * @param {Child} advice What the user can do.
 * @param {...Child} actions
 */
export function empty(name, title, advice, ...actions) {
  const symbol = h("span", "symbol", icon(name));
  return h("div", "empty", symbol, h("h2", "", title), h("p", "", advice), h("div", "row", ...actions));
}

/** @param {string} privilege */
export const forbidden = (privilege) =>
  empty("lock", "You have no access to this", `Ask an administrator for the ${privilege} privilege.`);

/** Return the note for every count that comes from the statistics of segments, and not from a query. */
export const estimateNote = () =>
  h(
    "p",
    "muted",
    "These row counts are estimates. They may include deleted rows, and they include rows that a row policy hides. ",
    "A collection's Data tab counts exactly.",
  );

export const loading = (text = "Loading…") =>
  h("div", { class: "loading", role: "status" }, h("span", "spinner"), text);

/** @param {unknown} error */
export function failure(error) {
  const isRefused = error instanceof ApiError && error.status === 403;
  const title = isRefused ? "You have no access to this" : "This could not be loaded";
  return empty(isRefused ? "lock" : "warning", title, messageOf(error), button("Try again", refresh));
}

/**
 * Return an element that shows a spinner, and then the content or its error.
 * @param {Promise<Child>} content
 */
export function deferred(content) {
  const element = h("div", "", loading());
  content.then(
    (child) => fill(element, child),
    (error) => isAbort(error) || fill(element, padded(notice("bad", messageOf(error)))),
  );
  return element;
}

/** @param {string} text */
export function codeBlock(text) {
  const copy = copyButton(() => text);
  return h("div", "code", h("pre", { tabindex: 0 }, text), copy);
}

/** @param {[Child, Child][]} entries */
export function facts(entries) {
  const items = entries.map(([name, value]) => [h("dt", "", name), h("dd", "", value)]);
  return h("dl", "facts", items);
}

/**
 * `kind` is a class for the cells: `number`, `wrap`, `actions` or `select`. `sort` makes the heading a button.
 * On a narrow screen, a table with a `detail` column stacks each row's cells.
 * @template Item
 * @typedef {object} Column
 * @property {string} title
 * @property {(item: Item) => Child} cell
 * @property {string} [kind]
 * @property {Child} [control] Shown in place of the title.
 * @property {string} [note] A second line of the heading.
 * @property {{order: string, toggle: () => void}} [sort] `order` is "asc", "desc" or empty.
 */

/**
 * Create a table. `onOpen` is a shortcut for the mouse: a cell should offer the same as a link or button.
 * @template Item
 * @param {string} label
 * @param {(Column<Item> | false)[]} columns
 * @param {Item[]} items
 * @param {(item: Item) => void} [onOpen]
 */
export function table(label, columns, items, onOpen) {
  const shown = columns.filter((column) => column !== false);
  const rows = items.map((item) => {
    /** @param {MouseEvent} event */
    const open = ({ target }) => {
      const isControl = target instanceof Element && target.closest("a, button, input, .select");
      if (!isControl && !getSelection()?.toString()) onOpen?.(item);
    };
    const cells = shown.map((column) => h("td", column.kind, column.cell(item)));
    return h("tr", onOpen && { class: "opens", onclick: open }, cells);
  });
  const head = h("thead", "", h("tr", "", shown.map(heading)));
  const attributes = { class: "table", tabindex: 0, role: "group", "aria-label": label };
  return h("div", attributes, h("table", "", head, h("tbody", "", rows)));
}

/** @param {Column<any>} column */
function heading({ title, kind, note, sort, control }) {
  const arrow = sort?.order ? icon(sort.order === "asc" ? "up" : "down") : null;
  const content = [
    h("span", kind === "actions" || control ? "hidden" : "", title, arrow),
    note ? h("small", "", note) : null,
  ];
  const attributes = { scope: "col", class: kind, "aria-sort": sort?.order ? `${sort.order}ending` : null };
  return h("th", attributes, sort ? h("button", { type: "button", onclick: sort.toggle }, content) : content, control);
}
