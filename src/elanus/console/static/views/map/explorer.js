/** The map with its tools, tooltip, legend and list of rows. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Key, Row} from "../../lib/schema.js" */
/** @import {Search, Searchable} from "../search/request.js" */
import { deferred } from "../../components/blocks.js";
import { colour, swatch } from "../../components/charts.js";
import { iconButton } from "../../components/controls.js";
import { reportFailure } from "../../components/toast.js";
import { plainText } from "../../components/values.js";
import { call } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { clock, count, counted } from "../../lib/format.js";
import { scalarOutputs } from "../../lib/schema.js";
import { latest } from "../../lib/tasks.js";
import { openRow } from "../data/row.js";
import { hitList, rowSummary, summaryFields } from "../search/hits.js";
import { WORDS_ONLY } from "../search/request.js";
import { MapCanvas } from "./canvas.js";
import { categories, valuesOf } from "./colours.js";
import { locateHits } from "./hits.js";

/** @typedef {{field: string, ids: Key[], x: number[], y: number[], rowCount: number}} Projection */
/** @typedef {Projection & {drawnMs: number, writeCount: number}} VectorMap */

const LISTED_MAX = 100;
const HOVER_DELAY_MS = 80;
/** A legend with longer names, such as paths, gives each a whole line. */
const SHORT_NAME_CHARACTERS = 10;

/**
 * @param {Context} context
 * @param {Searchable} source
 * @param {VectorMap} map
 * @param {Search} search Its hits are pinned, unless its query is empty.
 */
export function explorer(context, source, map, search) {
  const { collection } = source;
  const { signal } = context;
  const [nextHover, nextColours] = [latest(signal), latest(signal)];
  const tooltip = h("div", { class: "tooltip", hidden: true });
  const legend = h("div", "categories");
  const panel = h("div", "listing");
  const canvas = new MapCanvas(map, { onHover, onOpen: (point) => open(map.ids[point]), onSelect }, signal);
  const everything = [{ colour: colour(0), members: [...map.ids.keys()] }];
  const resting = search.q && context.can("Search") ? deferred(pinHits()) : hint();
  const outdated = h("strong", { hidden: true }, " · Out of date: draw a new sample");
  let hovered = -1;

  function markOutdated() {
    outdated.hidden = false;
  }

  function onRowChange() {
    markOutdated();
    onSelect([...canvas.selection]);
  }

  /** @param {Key} key */
  const open = (key) => openRow(context, collection, key, onRowChange);
  /** @type {(points: number[], signal: AbortSignal) => Promise<Row[]>} */
  const rowsAt = (points, signal) =>
    call(
      "entities/get",
      { ...collection.target, id: points.map((point) => map.ids[point]), outputFields: scalarOutputs(collection) },
      { signal },
    );

  /** @type {(point: number, x: number, y: number) => void} */
  function onHover(point, x, y) {
    const { clientWidth, clientHeight } = canvas.element;
    const shift = [x > clientWidth / 2, y > clientHeight / 2].map((isPast) => (isPast ? "calc(-100% - 12px)" : "12px"));
    Object.assign(tooltip.style, { left: `${x}px`, top: `${y}px`, translate: shift.join(" ") });
    if (point === hovered) return;
    hovered = point;
    const signal = nextHover();
    tooltip.hidden = point < 0;
    if (point < 0) return;
    fill(tooltip, h("strong", "", plainText(map.ids[point])));
    const describe = async () => {
      const rows = await rowsAt([point], signal);
      if (!rows.length) return tooltip.append(h("div", "", "Deleted"));
      const { title, body } = rowSummary(summaryFields(collection, rows), rows[0], null);
      fill(tooltip, title, h("div", "", body));
    };
    setTimeout(() => signal.aborted || describe().catch(reportFailure), HOVER_DELAY_MS);
  }

  /** @param {number[]} points */
  function onSelect(points) {
    canvas.selection = new Set(points);
    canvas.redraw();
    if (!points.length) return fill(panel, resting);
    const list = rowsAt(points.slice(0, LISTED_MAX), signal).then((rows) => {
      const fields = summaryFields(collection, rows);
      const items = rows.map((row) => {
        const { title, body } = rowSummary(fields, row, open);
        return h("li", "", h("div", "", h("div", "row", title), body));
      });
      return [
        h("ul", "hits", items),
        points.length > LISTED_MAX && h("p", "hint", `These are the first ${LISTED_MAX}.`),
      ];
    });
    const clear = iconButton("close", "Clear the selection", () => onSelect([]));
    fill(panel, h("header", "", h("h2", "", `${counted(points.length, "row")} selected`), clear), deferred(list));
  }

  async function pinHits() {
    const { hits, body, pins, outsideCount, isWordsOnly } = await locateHits(source, search, map, signal);
    canvas.pins = pins;
    canvas.redraw();
    const note = `${count(outsideCount)} of them are not in the sample, and are pinned to the nearest row that is.`;
    const title = h("h2", "", `${counted(hits.length, "hit")} for “${plainText(search.q, 60)}”`);
    return [
      h("header", "", title),
      isWordsOnly && h("p", "hint", WORDS_ONLY),
      outsideCount > 0 && h("p", "hint", note),
      hitList(collection, hits, body, open),
    ];
  }

  /** @param {string} name A field, or empty for one colour. */
  async function colourBy(name) {
    const signal = nextColours();
    const found = name ? categories(await valuesOf(collection, map.ids, name, signal)) : [];
    canvas.groups = found.length ? found.toSorted((a, b) => b.members.length - a.members.length) : everything;
    canvas.redraw();
    const entries = found.map(({ name, colour, members }) =>
      h(
        "button",
        { type: "button", title: name, onclick: () => onSelect(members) },
        swatch(colour),
        h("span", "", name),
        h("small", "", count(members.length)),
      ),
    );
    const hasLongNames = found.some(({ name }) => name.length > SHORT_NAME_CHARACTERS);
    legend.classList.toggle("long-names", hasLongNames);
    fill(legend, entries);
  }

  const selecting = iconButton("select", "Select a region", () => {
    canvas.isSelecting = !canvas.isSelecting;
    selecting.ariaPressed = String(canvas.isSelecting);
  });
  selecting.ariaPressed = "false";
  const tools = [
    selecting,
    iconButton("plus", "Zoom in", () => canvas.zoom(1.6)),
    iconButton("minus", "Zoom out", () => canvas.zoom(1 / 1.6)),
    iconButton("fit", "Show everything", () => canvas.fit()),
  ];
  canvas.groups = everything;
  fill(panel, resting);
  const sampled = map.ids.length < map.rowCount ? `${count(map.ids.length)} of ` : "";
  const caption = h("small", "caption", sampled, counted(map.rowCount, "row"), ` at ${clock(map.drawnMs)}`, outdated);
  const stage = h("div", "stage", canvas.element, h("div", "tools", tools), caption, tooltip);
  const side = h("div", { class: "side", tabindex: 0, role: "group", "aria-label": "Legend and rows" }, legend, panel);
  return {
    elements: [stage, side],
    markOutdated,
    colourBy: (/** @type {string} */ name) => colourBy(name).catch(reportFailure),
  };
}

function hint() {
  const lines = [
    "Rows that lie close together are similar. Long distances mean little.",
    "Drag to pan and scroll to zoom. Hold Shift and drag to list a region.",
  ];
  return h(
    "div",
    "",
    lines.map((line) => h("p", "hint", line)),
  );
}
