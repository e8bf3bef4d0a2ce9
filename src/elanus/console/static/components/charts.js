/** Line charts over time, and stacked bars. */

import { fill, h, svg } from "../lib/dom.js";
import { clock, dateTime, sum } from "../lib/format.js";

export const COLOUR_COUNT = 10;
const HOURS_12_MS = 12 * 3_600_000;

/** @param {number} index Return the CSS colour of a category. */
export const colour = (index) => `var(--series-${index % COLOUR_COUNT})`;

/** @param {string} background */
export const swatch = (background) => h("i", { class: "swatch", style: { background } });

/**
 * `band` is an interval around each value. Null values leave a gap.
 * @typedef {{name: string, colour: string, values: (number | null)[], band?: [number, number][]}} Series
 */
/**
 * @typedef {object} ChartOptions
 * @property {string} label
 * @property {number[]} times Unix ms, ascending.
 * @property {Series[]} series
 * @property {(value: number) => string} format
 * @property {string} idle Shown if there are no values.
 * @property {[number, number]} [range] Of the vertical axis; by default from zero to a round number.
 */

/**
 * Draw a line chart. Its legend shows the latest values, or those under the pointer.
 * @param {ChartOptions} options
 */
export function lineChart({ label, times, series, format, idle, range }) {
  const values = series.flatMap((one) => one.values).filter((value) => value !== null);
  const [low, high] = range ?? [0, roundUp(Math.max(0, ...values))];
  const [start, end] = [times[0] ?? 0, times.at(-1) ?? 0];
  /** @param {number} index */
  const x = (index) => (100 * (times[index] - start)) / (end - start || 1);
  const time = end - start > HOURS_12_MS ? dateTime : clock;
  // A single sample is drawn across the whole width.
  const stretch = times.length === 1 ? "H100" : "h0";
  /** @type {(value: number, index: number) => string} */
  const point = (value, index) => `${x(index).toFixed(2)} ${((100 * (high - value)) / (high - low)).toFixed(2)}`;

  const shapes = series.map((one) => {
    const steps = one.values.map((value, index) =>
      value === null ? "" : `${(one.values[index - 1] ?? null) === null ? "M" : "L"}${point(value, index)}${stretch}`,
    );
    const upper = one.band?.map(([, top], index) => point(top, index)) ?? [];
    const lower = one.band?.map(([bottom], index) => point(bottom, index)).reverse() ?? [];
    return [
      upper.length > 0 &&
        svg("path", {
          class: "band",
          d: `M${upper.join("L")}${stretch}V${lower[0].split(" ")[1]}L${lower.join("L")}`,
          fill: one.colour,
        }),
      svg("path", { class: "line", d: steps.join(""), stroke: one.colour }),
    ];
  });
  const legend = h("div", "legend");
  const cursor = h("i", { class: "cursor", hidden: true });
  /** @param {number} index */
  const readOut = (index) => {
    const entries = series.map((one) => {
      const value = one.values[index] ?? null;
      return h("span", "", swatch(one.colour), one.name, h("strong", "", value === null ? "–" : format(value)));
    });
    fill(legend, entries, !cursor.hidden && h("span", "", time(times[index])));
  };
  /** @param {PointerEvent} event */
  const onpointermove = (event) => {
    const box = plot.getBoundingClientRect();
    const distances = times.map((_, index) => Math.abs(x(index) - (100 * (event.clientX - box.left)) / box.width));
    const nearest = distances.indexOf(Math.min(...distances));
    cursor.hidden = nearest < 0;
    cursor.style.left = `${x(nearest)}%`;
    readOut(nearest);
  };
  const onpointerleave = () => {
    cursor.hidden = true;
    readOut(times.length - 1);
  };
  const attributes = { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label };
  const drawing = svg("svg", attributes, svg("path", { class: "grid", d: "M0 0h100M0 50h100M0 100h100" }), shapes);
  const plot = h("div", { class: "plot", onpointermove, onpointerleave }, drawing, cursor);
  if (!values.length) plot.append(h("p", "", idle));
  onpointerleave();
  const levels = [high, (high + low) / 2, low].map((value) => h("span", "", values.length > 0 && format(value)));
  const ticks = times.length > 1 && [start, end].map((ms) => h("span", "", time(ms)));
  return h("div", "chart", legend, h("div", "y-axis", levels), plot, h("div", "x-axis", ticks));
}

/** @param {number} value Return the next of 1, 2, 4, 6, 10, 20… */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value || 1));
  return unit * ([1, 2, 4, 6].find((step) => step * unit >= value) ?? 10);
}

/**
 * Draw parts of a whole as one bar with a legend.
 * @param {[name: string, value: number][]} parts
 * @param {(value: number) => string} format
 * @param {number} capacity What a full bar stands for; zero for the sum of the parts.
 */
export function stackedBar(parts, format, capacity) {
  const whole = capacity || sum(parts.map(([, value]) => value));
  const shown = parts.map(([name, value], index) => ({
    name,
    value,
    background: name === "Other" ? "var(--muted)" : colour(index),
  }));
  const used = shown.filter(({ value }) => value > 0);
  const pieces = used.map(({ value, background }) =>
    h("i", { style: { width: `${(100 * value) / whole}%`, background } }),
  );
  const entries = used.map(({ name, value, background }) =>
    h("span", "", swatch(background), name, h("strong", "", format(value))),
  );
  return h("div", "stack tight", h("div", "stacked-bar", pieces), h("div", "legend", entries));
}
