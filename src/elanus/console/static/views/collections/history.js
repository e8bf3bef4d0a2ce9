/** A collection's history: its snapshots, what a drop leaves to restore, and the dropped collections. */

/** @import {Context} from "../../lib/router.js" */
import { card, table } from "../../components/blocks.js";
import { button } from "../../components/controls.js";
import { removeButton } from "../../components/dialog.js";
import { call } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { duration, localTime } from "../../lib/format.js";
import { databasesWith, rightsOn } from "../../lib/session.js";
import { openRestore } from "./restore.js";

/** @typedef {{dbName: string, collectionName: string}} Target */
/** @typedef {{collectionName: string, dropped: boolean, snapshotName: string, description: string}} Restorable */
/** @typedef {Restorable & {earliest: string, latest: string, expires: string}} Range */
/** @typedef {Restorable & {created: string, exactName: string}} Snapshot */
/** @typedef {{historySeconds: number, ranges: Range[], snapshots: Snapshot[]}} History */

/**
 * Fetch the history of a collection or alias, without the snapshots of others that had its name.
 * @param {Target} target
 * @param {AbortSignal} [signal]
 * @returns {Promise<History>}
 */
export async function fetchHistory({ dbName, collectionName }, signal) {
  /** @type {[History, Target]} */
  const [history, described] = await Promise.all([
    call("elanus/history", { dbName, collectionName }, { signal }),
    call("collections/describe", { dbName, collectionName, schemaOnly: true }, { signal }),
  ]);
  const snapshots = history.snapshots.filter((one) => !one.dropped && one.collectionName === described.collectionName);
  return { ...history, snapshots };
}

/**
 * Open the dialog that restores an existing collection.
 * @param {Target} target
 * @param {Snapshot} [chosen] The snapshot to propose.
 */
export async function offerRestore(target, chosen) {
  const history = await fetchHistory(target);
  if (chosen && !history.snapshots.some((one) => one.exactName === chosen.exactName)) {
    throw new Error(`${target.collectionName} no longer has this snapshot.`);
  }
  openRestore(target, history, chosen);
}

/**
 * Return the sentence that says whether a drop can be undone.
 * @param {Context["can"]} can
 * @param {Target} target
 */
export async function undoNote(can, target) {
  // A drop must stay possible if the history cannot be listed.
  const history = can("ListSnapshots") && (await fetchHistory(target).catch(() => null));
  if (!history) return "It can be undone only if the property history.seconds is set, or from a snapshot.";
  const { historySeconds, snapshots } = history;
  if (historySeconds) return `The state before the drop can be restored for ${duration(1000 * historySeconds)}.`;
  const newest = snapshots.at(-1);
  if (newest) return `The snapshots stay and can be restored, but the newest is of ${localTime(newest.created)}.`;
  return "It cannot be undone, because the property history.seconds is not set.";
}

/**
 * Return what can be restored of a database's dropped collections: the newest range of each, and the named snapshots.
 * @param {string} dbName
 * @param {AbortSignal} signal
 */
async function listDropped(dbName, signal) {
  /** @type {History} */
  const history = await call("elanus/history", { dbName }, { signal });
  const ranges = history.ranges.filter((one) => one.dropped);
  const automatic = new Set(ranges.map((one) => one.snapshotName));
  const snapshots = history.snapshots.filter((one) => one.dropped && !automatic.has(one.snapshotName));
  const states = [...new Map(ranges.map((one) => [one.collectionName, one])).values(), ...snapshots];
  if (!states.length) return [];
  const { can } = await rightsOn({ dbName }, signal);
  return states.map((state) => {
    const target = { dbName, collectionName: state.collectionName };
    /** @param {Restorable} one */
    const isOwn = (one) => one.collectionName === state.collectionName;
    const own = { ranges: ranges.filter(isOwn), snapshots: snapshots.filter(isOwn) };
    const restore = () => openRestore(target, own, state);
    const actions = [
      can("RestoreSnapshot") && button("Restore…", restore, { kind: "small" }),
      "created" in state && can("DropSnapshot") && dropSnapshotButton(target, state),
    ];
    return { dbName, state, actions };
  });
}

/**
 * @param {Target} target
 * @param {Snapshot} snapshot
 */
export function dropSnapshotButton(target, { snapshotName, exactName }) {
  return removeButton("trash", {
    title: `Drop snapshot ${snapshotName}`,
    warning: "The collection can no longer be restored to this state.",
    typed: snapshotName,
    submit: "Drop snapshot",
    action: () => call("snapshots/drop", { ...target, snapshotName: exactName }).then(() => `Dropped ${snapshotName}`),
  });
}

/**
 * Return the card of the dropped collections that can be restored, or null if there are none.
 * @param {AbortSignal} signal
 */
export async function droppedCard(signal) {
  const databases = await databasesWith("ListSnapshots", signal);
  // A database that has gone since must not hide the list of collections.
  const dropped = (await Promise.all(databases.map((name) => listDropped(name, signal).catch(() => [])))).flat();
  if (!dropped.length) return null;
  /** @param {Range | Snapshot} state */
  const origin = (state) =>
    "created" in state
      ? `The snapshot ${state.snapshotName} of ${localTime(state.created)}`
      : `Its history until the drop at ${localTime(state.latest)}`;
  const rows = table(
    "Dropped collections",
    [
      { title: "Name", cell: ({ state }) => h("span", "strong", state.collectionName) },
      dropped.some((one) => one.dbName !== "default") && { title: "Database", cell: (one) => one.dbName },
      { title: "Restorable from", kind: "wrap", cell: ({ state }) => origin(state) },
      { title: "Until", cell: ({ state }) => ("expires" in state ? localTime(state.expires) : "No limit") },
      { title: "Actions", kind: "actions", cell: (one) => one.actions },
    ],
    dropped,
  );
  return card("Dropped collections", null, rows);
}
