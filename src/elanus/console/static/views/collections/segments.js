/** The Segments tab: a picture of each shard's segments, and their list. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection} from "../../lib/schema.js" */
import { card, empty, estimateNote, padded, table, tile } from "../../components/blocks.js";
import { reportFailure } from "../../components/toast.js";
import { call } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { bytes, compact, count, counted, percent, sentenceCase, sum } from "../../lib/format.js";
import { stringify } from "../../lib/json.js";
import { poll } from "../../lib/tasks.js";

/**
 * @typedef {object} Segment
 * @property {string} id Empty for a growing segment.
 * @property {string} shard
 * @property {string} partition
 * @property {"growing" | "sealed" | "indexed"} state
 * @property {number} rows
 * @property {number} deletedRows
 * @property {number} dataBytes
 * @property {number} indexBytes
 * @property {string[]} indexes
 * @property {number[]} nodes
 */

const LISTED_MAX = 200;
const STATES = ["indexed", "sealed", "growing"];

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export async function render({ signal }, { target }) {
  const content = h("div", "stack");
  let shown = "";
  /** @param {AbortSignal} signal */
  const update = async (signal) => {
    /** @type {{segments: Segment[]}} */
    const { segments } = await call("elanus/segments", target, { signal });
    if (stringify(segments) === shown) return;
    shown = stringify(segments);
    segments.sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state) || b.rows - a.rows);
    const none = empty("segments", "No segments yet", "The first insert starts a growing segment.");
    fill(content, segments.length ? [totals(segments), estimateNote(), picture(segments), list(segments)] : none);
  };
  await update(signal);
  poll(signal, 3000, update, reportFailure);
  return content;
}

/** @param {Segment[]} segments */
function totals(segments) {
  /** @param {(segment: Segment) => number} read */
  const total = (read) => sum(segments.map(read));
  const [rows, deleted] = [total((one) => one.rows), total((one) => one.deletedRows)];
  const indexed = total((one) => (one.state === "indexed" ? one.rows : 0));
  return h(
    "div",
    "card tiles",
    tile("Stored rows", count(rows), `in ${counted(segments.length, "segment")}`),
    tile("Indexed", percent(indexed / (rows || 1)), `${counted(indexed, "row")}; small segments need no index`),
    tile(
      "Deleted",
      percent(deleted / (rows || 1)),
      deleted ? `about ${counted(deleted, "row")}, until compaction` : "nothing to reclaim",
    ),
    tile(
      "Size",
      bytes(total((one) => one.dataBytes + one.indexBytes)),
      `${bytes(total((one) => one.indexBytes))} of indexes`,
    ),
  );
}

/** @param {Segment[]} segments Draw each shard as a bar, in which a segment's width is its number of rows. */
function picture(segments) {
  const shards = [...new Set(segments.map((one) => one.shard))].sort();
  const groups = shards.map((shard) => segments.filter((one) => one.shard === shard));
  const largest = Math.max(1, ...groups.map((group) => sum(group.map((one) => one.rows))));
  /** @param {Segment} one */
  const block = (one) => {
    const title = `${sentenceCase(one.state)} ${one.id}: ${counted(one.rows, "row")}, ${count(one.deletedRows)} deleted`;
    const deleted = h("i", {
      class: "segment deleted",
      style: { height: `${(100 * one.deletedRows) / (one.rows || 1)}%` },
    });
    const label = one.rows > largest / 20 && h("span", "", compact(one.rows));
    return h(
      "div",
      { class: `segment ${one.state}`, title, style: { flex: `0 1 ${(100 * one.rows) / largest}%` } },
      deleted,
      label,
    );
  };
  const bars = groups.map((group, index) => [
    h("span", { class: "muted", title: shards[index] }, `Shard ${index + 1}`),
    h("div", "shard", group.map(block)),
  ]);
  const legend = [...STATES, "deleted"].map((state) =>
    h("span", "", h("i", `swatch segment ${state}`), sentenceCase(state)),
  );
  return card("Segments by shard", h("div", "legend", legend), padded(h("div", "shards", bars)));
}

/** @param {Segment[]} segments */
function list(segments) {
  const rows = table(
    "Segments",
    [
      { title: "Id", cell: (one) => h("code", "", one.id || "–") },
      {
        title: "State",
        cell: (one) => h("span", "row", h("i", `swatch segment ${one.state}`), sentenceCase(one.state)),
      },
      { title: "Partition", cell: (one) => one.partition },
      { title: "Indexes", kind: "muted", cell: (one) => one.indexes.join(", ") },
      { title: "Loaded on", cell: (one) => one.nodes.map((node) => `Node ${node}`).join(", ") },
      { title: "Rows", kind: "number", cell: (one) => count(one.rows) },
      { title: "Deleted", kind: "number", cell: (one) => count(one.deletedRows) },
      { title: "Size", kind: "number", cell: (one) => bytes(one.dataBytes + one.indexBytes) },
    ],
    segments.slice(0, LISTED_MAX),
  );
  return h(
    "div",
    "card",
    rows,
    segments.length > LISTED_MAX && h("footer", "", `${LISTED_MAX} of ${count(segments.length)}`),
  );
}
