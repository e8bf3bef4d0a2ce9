/** The recall that the server measures on a sample of real searches, over time. */

/** @import {Context} from "../lib/router.js" */
import { badge, card, empty, padded, pageHeader, progress } from "../components/blocks.js";
import { colour, lineChart } from "../components/charts.js";
import { button } from "../components/controls.js";
import { call } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, counted, percent } from "../lib/format.js";
import { refresh } from "../lib/router.js";

/** @typedef {{samples: number, recall: number, low: number, high: number}} Measure */
/**
 * @typedef {Measure & {database: string, collection: string, field: string, index: string, target: number | null,
 *   history: (Measure & {atMs: number})[]}} Estimate
 */

const SHOWN_MAX = 50;
/** With fewer measured searches, the estimate's interval is too wide to mean anything. */
const SAMPLES_MIN = 20;

/** @param {Context} context */
export async function render({ signal }) {
  /** @type {{estimates: Estimate[]}} */
  const { estimates } = await call("elanus/recall", {}, { signal });
  /** @param {Estimate} estimate */
  const rank = ({ samples, recall }) => (samples < SAMPLES_MIN ? 2 : recall);
  const worst = estimates.toSorted((a, b) => rank(a) - rank(b)).slice(0, SHOWN_MAX);
  const subtitle = "How many of the true nearest rows your searches find, measured by repeating a sample exactly";
  const advice =
    "Figures appear once an indexed collection has been searched for a while and the server has had idle time.";
  return h(
    "div",
    "page",
    pageHeader("Recall", subtitle, button("Refresh", refresh, { icon: "again" })),
    worst.length
      ? h("div", "columns", worst.map(estimateCard))
      : h("div", "card", empty("recall", "Nothing is measured yet", advice)),
    estimates.length > SHOWN_MAX && h("p", "muted", `These are the lowest ${SHOWN_MAX} of ${count(estimates.length)}.`),
  );
}

/** @param {Estimate} estimate */
function estimateCard({ database, collection, field, index, samples, recall, low, high, target, history }) {
  const title = database === "default" ? collection : `${database}.${collection}`;
  if (samples < SAMPLES_MIN) {
    const text = `Too few searches are measured for an estimate: ${samples} of ${SAMPLES_MIN}.`;
    return card(
      title,
      `${field} · ${index}`,
      padded(h("p", "muted", text), progress("Measured searches", samples / SAMPLES_MIN)),
    );
  }
  const floor = Math.floor(10 * Math.min(0.9, target ?? 1, ...history.map((point) => point.low))) / 10;
  const chart = lineChart({
    label: `Recall of ${collection} over time`,
    times: history.map((point) => point.atMs),
    series: [
      {
        name: "Recall",
        colour: colour(0),
        values: history.map((point) => point.recall),
        band: history.map((point) => [point.low, point.high]),
      },
      ...(target === null ? [] : [{ name: "Target", colour: colour(2), values: history.map(() => target) }]),
    ],
    format: percent,
    idle: "No history yet",
    range: [floor, 1],
  });
  const interval = `95% interval ${percent(low)} to ${percent(high)}, from ${counted(samples, "search", "searches")}`;
  const headline = h("div", "recall", h("strong", "", percent(recall)), h("span", "muted", interval));
  const aside = [target !== null && high < target && badge("Below target", "bad"), `${field} · ${index}`];
  return card(title, aside, padded(headline, chart));
}
