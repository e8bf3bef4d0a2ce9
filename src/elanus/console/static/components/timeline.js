/** Shows the profile of a request, its EXPLAIN tree, as a timeline. */

import { fill, h } from "../lib/dom.js";
import { count, counted, duration, percent, sentenceCase } from "../lib/format.js";
import { facts } from "./blocks.js";
import { plainText } from "./values.js";

/**
 * @typedef {object} Stage
 * @property {string} name
 * @property {string} node
 * @property {number} startMs
 * @property {number} durationMs
 * @property {Record<string, any>} details
 * @property {Stage[]} children
 */

/** Of a stage's children only the slowest are drawn, since a shard may have thousands of segments. */
const CHILDREN_MAX = 12;
/** At first, a stage is hidden if its own time is below this share of the whole and it has nothing to say. */
const NOTABLE_SHARE = 0.08;

/** @param {Stage} root */
export function timeline(root) {
  const total = root.durationMs || 1;
  const list = h("div");
  const brief = { ...root, children: notable(root.children, NOTABLE_SHARE * total) };
  let isComplete = true;
  const onclick = () => {
    isComplete = !isComplete;
    fill(list, rows(isComplete ? root : brief, 0, total));
    fill(toggle, isComplete ? "Show the main stages" : `Show all ${counted(size(root), "stage")}`);
  };
  const toggle = h("button", { type: "button", class: "link muted", onclick });
  onclick();
  return h("div", "timeline", list, size(brief) < size(root) && toggle);
}

/** @type {(stage: Stage) => number} */
const size = (stage) => stage.children.reduce((total, child) => total + size(child), 1);

/**
 * Return the stages that matter. The children of a hidden stage take its place.
 * @param {Stage[]} stages
 * @param {number} minimumMs
 * @returns {Stage[]}
 */
function notable(stages, minimumMs) {
  return stages.flatMap((stage) => {
    const children = notable(stage.children, minimumMs);
    const ownMs = stage.children.reduce((rest, child) => rest - child.durationMs, stage.durationMs);
    return ownMs >= minimumMs || gist(stage) ? [{ ...stage, children }] : children;
  });
}

/**
 * @param {Stage} stage
 * @param {number} depth
 * @param {number} totalMs
 * @returns {HTMLElement[]}
 */
function rows(stage, depth, totalMs) {
  const style = { left: `${(100 * stage.startMs) / totalMs}%`, width: `${(100 * stage.durationMs) / totalMs}%` };
  const summary = h(
    "summary",
    "",
    h("span", { class: "name", style: { "--depth": depth } }, sentenceCase(stage.name), h("small", "", gist(stage))),
    h("span", "track", h("i", { class: stage.children.length ? "parent" : "", style })),
    h("span", "time", duration(stage.durationMs)),
  );
  const details = Object.entries({ node: stage.node, starts_at: duration(stage.startMs), ...stage.details });
  const body = facts(
    details.filter(([, value]) => value !== "").map(([name, value]) => [sentenceCase(name), plainText(value)]),
  );
  const slowest = new Set(stage.children.toSorted((a, b) => b.durationMs - a.durationMs).slice(0, CHILDREN_MAX));
  const rest = stage.children.length - slowest.size;
  return [
    h("details", "", summary, body),
    ...stage.children.filter((child) => slowest.has(child)).flatMap((child) => rows(child, depth + 1, totalMs)),
    ...(rest ? [h("p", { class: "name muted", style: { "--depth": depth + 1 } }, `${count(rest)} faster ones`)] : []),
  ];
}

/** @param {Stage} stage Return the one detail that says most about a stage. */
function gist({ name, details }) {
  if (details.strategy) return details.strategy;
  if (name === "filter" && details.selectivity !== undefined) return `${percent(details.selectivity)} pass`;
  if (details.pruned) return `${count(details.pruned)} skipped`;
  return name === "segment" && details.rows !== undefined ? counted(details.rows, "row") : "";
}
