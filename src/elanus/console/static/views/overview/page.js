/** The overview: collections, health, traffic, memory, disk and jobs. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Status} from "../../lib/status.js" */
import { card, estimateNote, notice, padded, pageHeader, progress, stateBadge, tile } from "../../components/blocks.js";
import { colour, lineChart, stackedBar } from "../../components/charts.js";
import { removeButton } from "../../components/dialog.js";
import { call, messageOf } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { bytes, compact, count, counted, duration, percent, sentenceCase, sum } from "../../lib/format.js";
import { databasesWith, server } from "../../lib/session.js";
import { fetchStatus, traffic } from "../../lib/status.js";
import { poll } from "../../lib/tasks.js";
import { welcome } from "../collections/welcome.js";
import { clusterDiagram } from "./cluster.js";
import { collectionsCard } from "./collections.js";

const POLL_MS = 2000;
const JOBS_SHOWN = 8;
/** @type {Record<string, [string, string]>} */
const HEALTH = { ok: ["Healthy", "good"], degraded: ["Degraded", "warn"], unavailable: ["Unavailable", "bad"] };
/** A server that serves everything but has a warning, such as an overdue backup. */
const ATTENTION = ["Needs attention", "warn"];
/** @type {Record<string, string>} */
const MODES = { embedded: "Embedded store", standalone: "Standalone server", cluster: "Cluster" };

/** @param {Context} context */
export async function render({ signal }) {
  const [first, creatable] = await Promise.all([fetchOverview(signal), databasesWith("CreateCollection", signal)]);
  const health = h("div", { role: "status" });
  const problem = h("div");
  const start = welcome(creatable);
  const warnings = h("div", "stack");
  const collections = collectionsCard();
  await collections.refresh(first, signal);
  const live = h("div", "stack");
  /** @param {Status} status */
  const show = (status) => {
    const [text, tone] = status.health === "ok" && status.warnings.length ? ATTENTION : HEALTH[status.health];
    if (health.textContent !== text) fill(health, stateBadge(text, tone));
    start.hidden = status.totals.collections > 0 || status.health === "unavailable";
    fill(problem);
    warnings.hidden = !status.warnings.length;
    fill(warnings, status.warnings.map(warningNotice));
    fill(live, sections(status));
  };
  show(first);
  /** @param {unknown} error */
  const onError = (error) => {
    fill(health, stateBadge("No connection", "bad"));
    fill(problem, notice("bad", h("strong", "", "These figures are out of date"), h("p", "", messageOf(error))));
  };
  /** @param {AbortSignal} step */
  const refresh = async (step) => {
    const status = await fetchOverview(step);
    show(status);
    await collections.refresh(status, step);
  };
  poll(signal, POLL_MS, refresh, onError);
  const subtitle = `${MODES[first.mode]} · Elanus ${server.version}`;
  return h(
    "div",
    "page",
    pageHeader("Overview", subtitle, health),
    problem,
    warnings,
    start,
    collections.element,
    live,
  );
}

/** @param {Status["warnings"][number]} warning */
function warningNotice({ severity, message, advice }) {
  return notice(severity === "critical" ? "bad" : "warn", h("strong", "", message), h("p", "", advice));
}

/** @param {Status} status */
function sections(status) {
  const sums = [totals(status), status.totals.collections > 0 && estimateNote()];
  if (!status.monitors) {
    const hint = notice("info", "Traffic, memory and nodes are shown to users with the MonitorServer privilege.");
    return [...sums, jobs(status), hint];
  }
  const resources = h("div", "columns", memory(status), disk(status));
  return [...sums, status.mode === "cluster" && clusterDiagram(status), charts(), resources, jobs(status)];
}

/** @param {Status} status */
function totals({ totals, nodes, monitors }) {
  const upS = Math.max(0, ...nodes.map((node) => node.upS));
  return h(
    "div",
    "card tiles",
    tile("Collections", count(totals.collections), "in all databases"),
    tile("Rows", count(totals.rows), `estimated, in ${counted(totals.segments, "segment")}`),
    tile("Stored", bytes(totals.diskBytes), "segments and indexes"),
    monitors && tile("Uptime", duration(1000 * upS), counted(nodes.length, "process", "processes")),
  );
}

function charts() {
  const times = traffic.map((sample) => sample.atMs);
  /** @type {(name: string, key: "reads" | "writes" | "errors" | "p50" | "p99", colour: string) => any} */
  const series = (name, key, colour) => ({ name, colour, values: traffic.map((sample) => sample[key]) });
  const rates = lineChart({
    label: "Requests per second",
    times,
    series: [
      series("Reads", "reads", colour(0)),
      series("Writes", "writes", colour(1)),
      series("Errors", "errors", "var(--bad)"),
    ],
    format: compact,
    idle: "Measuring…",
  });
  const latencies = lineChart({
    label: "Latency of searches and queries",
    times,
    series: [series("Median", "p50", colour(0)), series("99th percentile", "p99", colour(2))],
    format: duration,
    idle: "No searches or queries since this page was opened",
  });
  return h(
    "div",
    "columns",
    card("Requests", "per second", padded(rates)),
    card("Read latency", null, padded(latencies)),
  );
}

/** @param {Status} status */
function memory(status) {
  // The primary's budget includes its read workers.
  const nodes = status.nodes.filter((node) => !node.roles.includes("read worker"));
  const names = [...new Set(nodes.flatMap((node) => Object.keys(node.memory.consumers)))];
  /** @type {[string, number][]} */
  const parts = names.map((name) => [sentenceCase(name), sum(nodes.map((node) => node.memory.consumers[name] ?? 0))]);
  const [used, limit] = [sum(parts.map(([, size]) => size)), sum(nodes.map((node) => node.memory.limitBytes))];
  const modelBytes = sum(nodes.map((node) => node.memory.modelBytes ?? 0));
  const budget = limit ? `${bytes(used)} of ${bytes(limit)}` : bytes(used);
  const models = modelBytes ? `, and ${bytes(modelBytes)} in local models` : "";
  return card("Memory", budget + models, padded(stackedBar(parts, bytes, limit)));
}

/** @param {Status} status */
function disk({ nodes, channels, totals, mode }) {
  const volumes = nodes.map((node) => node.disk).filter((volume) => volume !== null);
  const fullest = volumes.sort((a, b) => a.freeBytes - b.freeBytes)[0];
  /** @type {[string, number][]} */
  const parts = [
    ["Segments and indexes", totals.diskBytes],
    ["Write-ahead log", sum(channels.map((channel) => channel.walBytes))],
  ];
  const where = mode === "cluster" ? " on the fullest node" : "";
  const free = fullest && `${bytes(fullest.freeBytes)} of ${bytes(fullest.totalBytes)} free${where}`;
  const capacity = fullest && mode !== "cluster" ? fullest.freeBytes + sum(parts.map(([, size]) => size)) : 0;
  const isEmpty = parts.every(([, size]) => !size);
  return card(
    "Disk",
    free,
    padded(isEmpty ? h("p", "muted", "Nothing is stored yet.") : stackedBar(parts, bytes, capacity)),
  );
}

/**
 * Fetch the status, and the jobs that the user may cancel if there are any.
 * @param {AbortSignal} signal
 */
async function fetchOverview(signal) {
  const status = await fetchStatus(null, signal);
  if (!status.jobs.some((job) => job.id)) return status;
  return { ...status, managed: (await call("elanus/jobs/list", {}, { signal })).jobs };
}

/**
 * @param {string} jobId
 * @param {string} name
 */
function cancelButton(jobId, name) {
  const title = `Cancel: ${name}`;
  const action = () => call("elanus/jobs/cancel", { jobId }).then(() => "Cancelled the job");
  const warning = "The job ends, and what it has not committed is removed.";
  return removeButton("close", { title, warning, submit: "Cancel job", action });
}

/** @param {Status} status */
function jobs({ jobs, managed = [] }) {
  const rows = jobs.slice(0, JOBS_SHOWN).map((job) => {
    const name = `${sentenceCase(job.kind.replace("_", " "))} ${job.collection && `of ${job.collection}`}`;
    const state = job.progress === null ? job.waiting > 0 && `${count(job.waiting)} waiting` : percent(job.progress);
    const own = managed.find(({ id }) => id === job.id);
    const label = h("div", "", h("strong", "", name), h("small", "", own?.error || job.error || job.detail));
    const cancel = own?.canCancel && cancelButton(own.id, name);
    return h("li", "", label, progress(name, job.progress), h("span", "muted", state, cancel));
  });
  const idle = h("p", "muted", "No index builds, compactions, imports, loads or other jobs are running.");
  const aside = jobs.length > JOBS_SHOWN && `${JOBS_SHOWN} of ${count(jobs.length)}`;
  return card("Jobs", aside, padded(rows.length ? h("ul", "jobs", rows) : idle));
}
