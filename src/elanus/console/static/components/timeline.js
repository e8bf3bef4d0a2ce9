/** Shows the profile of a request, its EXPLAIN tree, as a timeline. */

import { h } from "../lib/dom.js";
import { count, duration, percent, sentenceCase } from "../lib/format.js";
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

/** @param {Stage} root */
export function timeline(root) {
  const total = root.durationMs || 1;
  /** @type {(stage: Stage, depth: number) => HTMLElement[]} */
  const rows = (stage, depth) => {
    const style = { left: `${(100 * stage.startMs) / total}%`, width: `${(100 * stage.durationMs) / total}%` };
    const summary = h(
      "summary",
      "",
      h("span", { class: "name", style: { "--depth": depth } }, sentenceCase(stage.name), h("small", "", gist(stage))),
      h("span", "track", h("i", { class: stage.children.length ? "parent" : "", style })),
      h("span", "time", duration(stage.durationMs)),
    );
    const details = Object.entries({
      node: stage.node || undefined,
      starts_at: duration(stage.startMs),
      ...stage.details,
    });
    const known = details.filter(([, value]) => value !== undefined);
    const body = facts(known.map(([name, value]) => [sentenceCase(name), plainText(value)]));
    const slowest = new Set(stage.children.toSorted((a, b) => b.durationMs - a.durationMs).slice(0, CHILDREN_MAX));
    const rest = stage.children.length - slowest.size;
    return [
      h("details", "", summary, body),
      ...stage.children.filter((child) => slowest.has(child)).flatMap((child) => rows(child, depth + 1)),
      ...(rest ? [h("p", { class: "name muted", style: { "--depth": depth + 1 } }, `${count(rest)} faster ones`)] : []),
    ];
  };
  return h("div", "timeline", rows(root, 0));
}

/** @param {Stage} stage Return the one detail that says most about a stage. */
function gist({ details }) {
  if (details.strategy) return details.strategy;
  if (details.selectivity !== undefined) return `${percent(details.selectivity)} pass`;
  if (details.pruned) return `${count(details.pruned)} skipped`;
  return typeof details.rows === "number" ? `${count(details.rows)} rows` : "";
}
