/** A cluster's four layers as a diagram: its nodes, the leader, and who holds the channels and segments. */

/** @import {Child} from "../../lib/dom.js" */
/** @import {Node, Status} from "../../lib/status.js" */
import { badge, card, stateBadge } from "../../components/blocks.js";
import { h } from "../../lib/dom.js";
import { bytes, counted, sentenceCase, sum } from "../../lib/format.js";

/** How long a node stays in the diagram after it has left the cluster. */
const GONE_MS = 120_000;

/** @type {Map<number, {node: Node, seenMs: number}>} */
const seen = new Map();

/** @param {Status} status Return its nodes, followed by those that this page saw recently and that are gone. */
function withDeparted({ nodes, atMs }) {
  for (const node of nodes) seen.set(node.id, { node, seenMs: atMs });
  for (const [id, { seenMs }] of seen) if (seenMs < atMs - GONE_MS) seen.delete(id);
  const gone = [...seen.values()].filter(({ node }) => !nodes.includes(node));
  return [...nodes, ...gone.map(({ node }) => ({ ...node, state: "gone" }))];
}

/** @param {Status} status */
export function clusterDiagram(status) {
  const known = withDeparted(status);
  /** @param {string} role */
  const group = (role) => {
    const nodes = known.filter((node) => node.roles.includes(role));
    const missing = h("div", "node down", stateBadge(`No ${role} node`, "bad"));
    return h("div", "nodes", nodes.length ? nodes.map((node) => nodeBox(node, role, status)) : missing);
  };
  const ids = new Set(status.nodes.map((node) => node.id));
  const orphans = status.channels.filter((channel) => !ids.has(channel.owner));
  const walBytes = sum(status.channels.map((channel) => channel.walBytes));
  const storage = h(
    "div",
    "nodes",
    store("Metadata", counted(status.totals.collections, "collection")),
    store("Write-ahead log", [
      `${counted(status.channels.length, "channel")} · ${bytes(walBytes)} `,
      orphans.length > 0 && badge(`${orphans.length} without an owner`, "bad"),
    ]),
    store("Object store", `${counted(status.totals.segments, "segment")} · ${bytes(status.totals.diskBytes)}`),
  );
  const layers = [
    layer("Access", "Accepts requests", group("proxy")),
    layer("Coordination", "Assigns the work", group("coordinator")),
    layer("Workers", "Write, search, build", h("div", "roles", group("streaming"), group("query"), group("data"))),
    layer("Storage", "Holds all state", storage),
  ];
  return card("Cluster", counted(status.nodes.length, "node"), h("ol", "layers", layers));
}

/** @type {(name: string, job: string, content: Child) => HTMLElement} */
const layer = (name, job, content) => h("li", "", h("div", "", h("h3", "", name), h("small", "", job)), content);

/** @type {(name: string, note: Child) => HTMLElement} */
const store = (name, note) => h("div", "node store", h("strong", "", name), h("small", "", note));

/**
 * @param {Node} node
 * @param {string} role
 * @param {Status} status
 */
function nodeBox(node, role, { channels }) {
  const isReady = node.state === "ready";
  const owned = channels.filter((channel) => channel.owner === node.id);
  const marks = owned.map(({ name, term, shards }) =>
    h("i", { class: shards ? "used" : "", title: `${name}: term ${term}, ${counted(shards, "shard")}` }),
  );
  /** @type {Record<string, Child>} */
  const holdings = {
    streaming: [counted(owned.length, "channel"), h("span", "channels", marks)],
    query: `${counted(node.segments, "segment")} · ${bytes(node.segmentBytes)}`,
  };
  const standing = role === "coordinator" && (node.leader ? badge("Leader", "accent") : badge("Standby"));
  return h(
    "div",
    isReady ? "node" : "node down",
    h(
      "div",
      "row",
      h("strong", "", `${sentenceCase(role)} ${node.id}`),
      isReady ? standing : badge(sentenceCase(node.state), "bad"),
    ),
    h(
      "small",
      { title: node.address },
      node.address.replace(/^unix:.*\//, "unix:…/"),
      isReady && ` · ${bytes(node.residentBytes)}`,
    ),
    isReady && role in holdings && h("small", "", holdings[role]),
  );
}
