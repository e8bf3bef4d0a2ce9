/** The Data tab: a filtered, sorted and paged table of rows. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Field, Row} from "../../lib/schema.js" */
import { empty, failure, table } from "../../components/blocks.js";
import { button, form, iconButton } from "../../components/controls.js";
import { filterBox } from "../../components/filter_box.js";
import { briefValue, plainText } from "../../components/values.js";
import { call, isAbort, messageOf } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { isFilterError } from "../../lib/filter_errors.js";
import { count, counted } from "../../lib/format.js";
import { holdsPassages, textFirst, withoutHeading } from "../../lib/passages.js";
import { href, remember } from "../../lib/router.js";
import { countRows, fieldsIn, isDense, isNumber, isSortable, scalarOutputs, typeLabel } from "../../lib/schema.js";
import { latest } from "../../lib/tasks.js";
import { pageAfter } from "./paging.js";
import { confirmDeleteRows, openRow, rowButton } from "./row.js";
import { openRowInserter } from "./row_editor.js";

const PAGE_ROWS = 50;
const COLUMNS_MAX = 80;
/** Longer vectors are fetched only when their row is opened. */
const PREVIEW_DIMENSIONS_MAX = 1024;

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export async function render(context, collection) {
  const { query } = context;
  const { target, key, fields } = collection;
  const previews = fields.filter((field) => isDense(field) && Number(field.params.dim) <= PREVIEW_DIMENSIONS_MAX);
  const outputFields = [...scalarOutputs(collection), ...previews.slice(0, 2).map((field) => field.name)];
  const sorted = fields.find((field) => field.name === query.get("sort") && isSortable(field));
  const arePassages = holdsPassages(collection);
  const defaultSort = fields.find((field) => arePassages && field.name === "path") ?? key;
  let order = { field: sorted ?? defaultSort, isDescending: query.has("desc") };
  let filter = query.get("filter") ?? "";
  /** @type {Row[]} The last row of each earlier page. */
  let cursors = [];
  const box = filterBox(collection, filter);
  const result = h("div", "card grid-card");
  const nextSignal = latest(context.signal);

  /**
   * Show the current page, or the last one before it that still has rows.
   * @param {string} [focused] A selector for the control that keeps the focus.
   * @returns {Promise<void>}
   */
  async function load(focused) {
    const signal = nextSignal();
    const page = {
      ...target,
      consistencyLevel: "Strong",
      ...pageAfter(collection, order, filter, cursors.at(-1)),
      outputFields,
      limit: PAGE_ROWS + 1,
    };
    result.ariaBusy = "true";
    try {
      const [rows, total] = await Promise.all([
        call("entities/query", page, { signal }),
        countRows({ ...target, filter }, signal),
      ]);
      if (!rows.length && cursors.length) {
        cursors = cursors.slice(0, -1);
        return load(focused);
      }
      box.setError("");
      fill(result, rows.length ? grid(rows, total) : noRows());
      if (focused) /** @type {HTMLElement | null} */ (result.querySelector(focused))?.focus();
    } catch (error) {
      if (isAbort(error)) return;
      if (filter && isFilterError(messageOf(error))) box.setError(messageOf(error));
      else fill(result, failure(error));
    }
    result.ariaBusy = null;
  }

  /** @param {string} [focused] */
  function restart(focused) {
    cursors = [];
    remember({ filter, sort: order.field !== defaultSort && order.field.name, desc: order.isDescending });
    load(focused);
  }

  /** @param {Field} field */
  function column(field) {
    const isCurrent = field === order.field;
    const toggle = () => {
      order = { field, isDescending: isCurrent && !order.isDescending };
      restart("[aria-sort] button");
    };
    const direction = !isCurrent ? "" : order.isDescending ? "desc" : "asc";
    const shared = {
      title: field.name,
      note: typeLabel(field),
      sort: isSortable(field) ? { order: direction, toggle } : undefined,
    };
    if (arePassages && field.name === "text")
      return { ...shared, kind: "wrap passage", cell: (/** @type {Row} */ row) => plainText(withoutHeading(row)) };
    return {
      ...shared,
      kind: isNumber(field) && field !== key ? "number" : "",
      cell: (/** @type {Row} */ row) =>
        field === key ? rowButton(row[key.name], () => open(row)) : briefValue(field, row),
    };
  }

  /** @param {Row} row */
  const open = (row) => openRow(context, collection, row[key.name], load);

  /**
   * @param {Row[]} found One more than a page, if there is a next one.
   * @param {number} total
   */
  function grid(found, total) {
    const rows = found.slice(0, PAGE_ROWS);
    const first = cursors.length * PAGE_ROWS;
    /** @type {(name: "left" | "right", label: string, to: Row[], isPossible: boolean) => HTMLElement} */
    const turn = (name, label, to, isPossible) => {
      const go = () => {
        cursors = to;
        return load(`[title="${label}"]`);
      };
      return iconButton(name, label, go, { disabled: !isPossible, kind: "small" });
    };
    const previous = turn("left", "Previous page", cursors.slice(0, -1), cursors.length > 0);
    const next = turn("right", "Next page", [...cursors, ...rows.slice(-1)], found.length > PAGE_ROWS);
    const range = h(
      "span",
      { role: "status" },
      `${count(first + 1)}–${count(first + rows.length)} of ${counted(total, "row")}`,
    );
    const present = fieldsIn(collection, rows);
    const columns = (arePassages ? textFirst(present) : present).slice(0, COLUMNS_MAX).map(column);
    const selection = context.can("Delete") ? selectionOf(rows) : null;
    const footer = h("footer", "", h("div", "row", range, selection?.remove), h("div", "row", previous, next));
    return [table("Rows", [selection?.column ?? false, ...columns], rows, open), footer];
  }

  /** @param {Row[]} rows Return a column of checkboxes for them, and the button that deletes the ticked ones. */
  function selectionOf(rows) {
    const boxes = new Map(
      rows.map((row) => [
        row,
        h("input", { type: "checkbox", "aria-label": `Select ${plainText(row[key.name])}`, onchange }),
      ]),
    );
    const keys = () => rows.filter((row) => boxes.get(row)?.checked).map((row) => row[key.name]);
    const all = h("input", { type: "checkbox", "aria-label": "Select all rows of this page" });
    const remove = button("Delete selected", () => confirmDeleteRows(collection, keys(), restart), {
      icon: "trash",
      kind: "small destructive",
    });
    function onchange() {
      const ticked = keys().length;
      all.checked = ticked === rows.length;
      all.indeterminate = ticked > 0 && !all.checked;
      remove.hidden = !ticked;
    }
    all.onchange = () => {
      for (const box of boxes.values()) box.checked = all.checked;
      onchange();
    };
    remove.hidden = true;
    const cell = (/** @type {Row} */ row) => boxes.get(row);
    return { column: { title: "Select", kind: "select", control: all, cell }, remove };
  }

  function noRows() {
    if (filter) return empty("filter", "No row matches this filter", "Loosen it, or clear it to see all rows.");
    const link = h(
      "a",
      { class: "button", href: href(["import"], { db: target.dbName, into: target.collectionName }) },
      "Import a file",
    );
    return empty(
      "data",
      "No rows yet",
      "Drop a file on this page, or insert rows with any Milvus client.",
      context.can("Insert") && link,
    );
  }

  await load();
  const apply = () => {
    filter = box.value();
    restart();
  };
  const insert =
    context.can("Insert") && button("Insert row", () => openRowInserter(collection, load), { icon: "plus" });
  return [form("toolbar", apply, box.element, h("button", "button", "Apply"), insert), result];
}
