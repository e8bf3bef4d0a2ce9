/** A collection's history: what a drop leaves to restore, the dropped collections, and the dialog that restores. */

/** @import {Context} from "../../lib/router.js" */
import { card, table } from "../../components/blocks.js";
import { button, input, labelled } from "../../components/controls.js";
import { openForm } from "../../components/dialog.js";
import { toast } from "../../components/toast.js";
import { call, LONG_TIMEOUT_S } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { dateTime, duration } from "../../lib/format.js";
import { collectionHref, navigate } from "../../lib/router.js";

/** @typedef {{dbName: string, collectionName: string}} Target */
/** @typedef {{collectionName: string, earliest: string, latest: string, dropped: boolean, description: string, expires: string}} Range */

const POLL_MS = 200;
const RANGES_SHOWN = 8;
const DATABASES_MAX = 64;

/** @param {string} time */
const local = (time) => dateTime(Date.parse(time));

/**
 * Return the sentence that says whether a drop can be undone.
 * @param {Context["can"]} can
 * @param {Target} target
 */
export async function undoNote(can, target) {
  // A drop must stay possible if the history cannot be listed.
  const history = can("ListSnapshots") && (await call("elanus/history", target).catch(() => null));
  if (!history) return "It can be undone only if the property history.seconds is set.";
  if (!history.historySeconds) return "It cannot be undone, because the property history.seconds is not set.";
  return `The state before the drop can be restored for ${duration(1000 * history.historySeconds)}.`;
}

/**
 * Open the dialog that restores an earlier state as a new collection.
 * @param {Target} target
 * @param {Range} [chosen] The range whose end is proposed; by default the newest.
 */
export async function openRestore(target, chosen) {
  /** @type {{ranges: Range[]}} */
  const { ranges } = await call("elanus/history", target);
  const { latest } = chosen ?? ranges.at(-1) ?? {};
  if (!latest) return toast(`${target.collectionName} has no history yet`);
  const proposed = local(latest).replace(" ", "T");
  const time = input({ type: "datetime-local", step: 1, required: true, value: proposed });
  const initial = time.value;
  const name = input({ required: true, value: `${target.collectionName}_restored` });
  const available = table(
    "Available times",
    [
      { title: "From", cell: (one) => local(one.earliest) },
      { title: "To", cell: (one) => (one.expires ? local(one.latest) : "now") },
      { title: "Note", kind: "wrap muted", cell: (one) => one.description },
    ],
    ranges.slice(-RANGES_SHOWN),
  );
  openForm({
    title: `Restore ${target.collectionName}`,
    kind: "roomy",
    content: [available, labelled("As of (local time)", time), labelled("New collection", name)],
    submit: "Restore",
    async action() {
      // The field shows whole seconds, and the proposed time may be later within its second.
      await restore(target, time.value === initial ? latest : new Date(time.value).toISOString(), name.value.trim());
      return `Restored as ${name.value}`;
    },
    after: () => navigate(collectionHref({ dbName: target.dbName, collectionName: name.value.trim() })),
  });
}

/**
 * @param {Target} target
 * @param {string} time
 * @param {string} name
 */
async function restore({ dbName, collectionName }, time, name) {
  const source = { sourceDbName: dbName, sourceCollectionName: collectionName, snapshotName: `@${time}` };
  const body = { ...source, targetCollectionName: name };
  const { jobId } = await call("snapshots/restore", body, { timeoutS: LONG_TIMEOUT_S });
  for (;;) {
    const job = await call("jobs/snapshot/describe", { dbName, jobId });
    if (job.state === "RestoreSnapshotCompleted") return;
    if (job.state === "RestoreSnapshotFailed") throw new Error(job.reason);
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/**
 * Return the card of the dropped collections that can be restored, or null if there are none.
 * @param {Context} context
 */
export async function droppedCard({ can, signal }) {
  if (!can("ListSnapshots") || !can("RestoreSnapshot")) return null;
  /** @type {string[]} */
  const databases = await call("databases/list", {}, { signal }).catch(() => ["default"]);
  /** @param {string} dbName */
  const droppedIn = async (dbName) => {
    /** @type {{ranges: Range[]}} The user may lack the privilege in this database. */
    const { ranges } = await call("elanus/history", { dbName }, { signal }).catch(() => ({ ranges: [] }));
    const newest = new Map(ranges.filter((one) => one.dropped).map((one) => [one.collectionName, one]));
    return [...newest.values()].map((range) => ({ dbName, ...range }));
  };
  const dropped = (await Promise.all(databases.slice(0, DATABASES_MAX).map(droppedIn))).flat();
  if (!dropped.length) return null;
  /** @param {Range & Target} one */
  const offer = (one) =>
    button("Restore…", () => openRestore({ dbName: one.dbName, collectionName: one.collectionName }, one), {
      kind: "small",
    });
  const rows = table(
    "Dropped collections",
    [
      { title: "Name", cell: (one) => h("span", "strong", one.collectionName) },
      dropped.some((one) => one.dbName !== "default") && { title: "Database", cell: (one) => one.dbName },
      { title: "Dropped", cell: (one) => local(one.latest) },
      { title: "Restorable until", cell: (one) => local(one.expires) },
      { title: "Action", cell: offer },
    ],
    dropped,
  );
  return card("Dropped collections", null, rows);
}
