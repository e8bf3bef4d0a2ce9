/** Shows a value of any field type, briefly in a cell or in full. */

/** @import {Child} from "../lib/dom.js" */
/** @import {Field, Row} from "../lib/schema.js" */
import { h, svg } from "../lib/dom.js";
import { count, counted } from "../lib/format.js";
import { stringify } from "../lib/json.js";
import { isDense, valueIn } from "../lib/schema.js";

const CELL_CHARACTERS = 200;
const FULL_CHARACTERS = 100_000;
const CELL_ELEMENT_CHARACTERS = 30;

/**
 * Return any value as one line of text.
 * @param {unknown} value
 */
export function plainText(value, length = CELL_CHARACTERS) {
  const text = typeof value === "string" ? value : stringify(value ?? null);
  return text.length > length ? `${text.slice(0, length)}…` : text;
}

/**
 * @param {Field} field
 * @param {Row} row
 * @returns {Child}
 */
export function briefValue(field, row) {
  const value = valueIn(field, row);
  if (value === undefined) return null;
  if (value === null) return h("span", "null", "null");
  if (isDense(field)) return vectorBars(value, 32);
  if (field.type === "SparseFloatVector") return h("span", "muted", counted(Object.keys(value).length, "term"));
  if (Array.isArray(value) && value.every((one) => typeof one !== "object")) return chips(value, fitting(value));
  return typeof value === "object" || field.type === "Geometry" ? h("code", "", plainText(value)) : plainText(value);
}

/**
 * @param {Field} field
 * @param {Row} row
 * @returns {Child}
 */
export function fullValue(field, row) {
  const value = valueIn(field, row);
  if (value === null || value === undefined) return h("span", "null", "null");
  /** @param {string} text */
  const block = (text) => h("pre", { class: "value", tabindex: 0 }, plainText(text, FULL_CHARACTERS));
  if (isDense(field)) {
    const isBinary = field.type === "BinaryVector";
    const summary = isBinary ? counted(value.length, "byte") : `Norm ${Math.hypot(...value).toPrecision(4)}`;
    return [vectorBars(value, 128), h("details", "", h("summary", "", summary), block(value.join(", ")))];
  }
  if (field.type === "Geometry") return [geometry(value), block(value)];
  if (field.type === "Array" && field.elementType !== "Struct") return chips(value, value.length);
  if (typeof value === "object") return block(stringify(value, 2));
  return h("div", "prose", plainText(value, FULL_CHARACTERS));
}

/**
 * @param {unknown[]} values
 * @param {number} shown
 */
function chips(values, shown) {
  if (!values.length) return h("span", "null", "empty");
  const first = values.slice(0, shown).map((value) => h("span", "chip", plainText(value)));
  return h("span", "chips", first, values.length > shown && h("span", "muted", `+${count(values.length - shown)}`));
}

/** @param {unknown[]} values Return how many of an array's elements fit in a cell; at least one. */
function fitting(values) {
  let room = CELL_ELEMENT_CHARACTERS;
  const first = values.findIndex((value) => {
    room -= String(value).length + 2;
    return room < 0;
  });
  return first < 0 ? values.length : Math.max(1, first);
}

/**
 * Draw a vector's first dimensions as bars.
 * @param {number[]} vector
 * @param {number} barsMax
 */
function vectorBars(vector, barsMax) {
  const shown = vector.slice(0, barsMax);
  const largest = Math.max(...shown.map(Math.abs)) || 1;
  const d = shown.map((value, index) => `M${3 * index + 1} 9v${((-8 * value) / largest).toFixed(1)}`).join("");
  const label = `Vector that begins ${shown.slice(0, 3).join(", ")}`;
  const attributes = {
    class: "vector",
    viewBox: `0 0 ${3 * barsMax} 18`,
    height: 18,
    width: 3 * barsMax,
    preserveAspectRatio: "none",
    role: "img",
  };
  return svg("svg", attributes, svg("title", "", label), svg("path", { d }));
}

/** @param {string} wkt Draw the outline of a geometry in well-known text. */
function geometry(wkt) {
  const parts = [...wkt.matchAll(/\(([^()]+)\)/g)].map(([, list]) =>
    list.split(",").map((point) => point.trim().split(/\s+/).map(Number)),
  );
  const points = parts.flat();
  if (points.length < 2) return null;
  const [[left, right], [bottom, top]] = [0, 1].map((axis) =>
    [Math.min, Math.max].map((pick) => points.map((point) => point[axis]).reduce((a, b) => pick(a, b))),
  );
  const scale = 100 / (Math.max(right - left, top - bottom) || 1);
  const lines = parts.map(
    (part) => `M${part.map(([x, y]) => `${(x - left) * scale} ${(top - y) * scale}`).join("L")}h0`,
  );
  const attributes = { class: "geometry", viewBox: "-4 -4 108 108", role: "img", "aria-label": "Outline" };
  return svg("svg", attributes, svg("path", { d: lines.join("") }));
}
