/** The slow-query log. */

/** @import {Stage} from "../components/timeline.js" */
/** @import {Context} from "../lib/router.js" */
import { badge, empty, facts, pageHeader, table } from "../components/blocks.js";
import { button } from "../components/controls.js";
import { openDialog } from "../components/dialog.js";
import { timeline } from "../components/timeline.js";
import { plainText } from "../components/values.js";
import { call } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime, duration, sentenceCase } from "../lib/format.js";
import { collectionHref, refresh } from "../lib/router.js";

/**
 * @typedef {object} SlowQuery
 * @property {number} atMs
 * @property {string} method
 * @property {string} database
 * @property {string} collection
 * @property {string} user
 * @property {number} seconds
 * @property {number} code
 * @property {string} traceId
 * @property {Record<string, unknown>} shape
 * @property {Stage | null} profile
 */

/** @param {Context} context */
export async function render({ signal }) {
  /** @type {{thresholdS: number, queries: SlowQuery[]}} */
  const { thresholdS, queries } = await call("elanus/slow_queries", { limit: 100 }, { signal });
  const subtitle =
    thresholdS >= 0
      ? `Searches and queries that took at least ${duration(1000 * thresholdS)}`
      : "The log is turned off";
  /** @param {SlowQuery} one */
  const link = (one) =>
    h("a", { href: collectionHref({ dbName: one.database, collectionName: one.collection }) }, one.collection);
  const rows = table(
    "Slow queries",
    [
      {
        title: "Time",
        cell: (one) =>
          h("button", { type: "button", class: "link strong", onclick: () => open(one) }, dateTime(one.atMs)),
      },
      { title: "Call", cell: (one) => [one.method, " ", one.code !== 0 && badge(`Error ${one.code}`, "bad")] },
      { title: "Collection", cell: link },
      { title: "Filter", cell: (one) => h("code", "", plainText(one.shape.filter ?? "")) },
      queries.some((one) => one.user) && { title: "User", cell: (one) => one.user },
      { title: "Duration", kind: "number", cell: (one) => duration(1000 * one.seconds) },
    ],
    queries,
    open,
  );
  const none = empty("slow", "No slow queries", "When there is one, you see its shape here and where its time went.");
  const header = pageHeader("Slow queries", subtitle, button("Refresh", refresh, { icon: "again" }));
  return h("div", "page", header, h("div", "card", queries.length ? rows : none));
}

/** @param {SlowQuery} query */
function open({ method, collection, seconds, atMs, user, traceId, shape, profile }) {
  const known = Object.entries({ time: dateTime(atMs), user, trace: traceId, ...shape }).filter(
    ([, value]) => value !== "",
  );
  const request = facts(known.map(([name, value]) => [sentenceCase(name), plainText(value, 2000)]));
  const where = profile ? timeline(profile) : h("p", "muted", "No profile was recorded for this call.");
  openDialog(
    `${method} of ${collection} in ${duration(1000 * seconds)}`,
    "drawer",
    h("div", "dialog-body", request, where),
  );
}
