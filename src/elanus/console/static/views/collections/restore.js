/** The dialog that restores a snapshot or an earlier state of a collection, as a new collection. */

/** @import {Range, Snapshot, Target} from "./history.js" */
import { table } from "../../components/blocks.js";
import { input, labelled, select } from "../../components/controls.js";
import { openForm } from "../../components/dialog.js";
import { toast } from "../../components/toast.js";
import { call, LONG_TIMEOUT_S, messageOf } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { localTime } from "../../lib/format.js";
import { collectionHref, navigate } from "../../lib/router.js";

const POLL_MS = 200;
const RANGES_SHOWN = 8;
/** The start of a range moves on as its history expires. This much later, it is still there when a request arrives. */
const EXPIRY_MARGIN_MS = 5000;
const UTC_TIME = /\d{4}-\d\d-\d\dT[\d:.]+Z/g;

/**
 * @param {Target} target
 * @param {{ranges: Range[], snapshots: Snapshot[]}} history What can be restored.
 * @param {Range | Snapshot} [chosen] What is proposed; by default the newest time.
 */
export function openRestore(target, { ranges, snapshots }, chosen = ranges.at(-1) ?? snapshots.at(-1)) {
  if (!chosen) return void toast(`${target.collectionName} has no history yet`);
  const proposed = "latest" in chosen ? chosen : ranges.at(-1);
  /** @type {[string, string][]} */
  const choices = snapshots.map((one) => [
    one.exactName,
    `The snapshot ${one.snapshotName} of ${localTime(one.created)}`,
  ]);
  if (proposed) choices.unshift(["", "A point in time"]);
  const source = select(choices, "latest" in chosen ? "" : chosen.exactName, { onchange: showTimes });
  const time = input({
    type: "datetime-local",
    step: 1,
    value: proposed && localTime(proposed.latest).replace(" ", "T"),
  });
  const name = input({ required: true, value: `${target.collectionName}_restored` });
  const available = table(
    "Available times",
    [
      { title: "From", cell: (one) => localTime(one.earliest) },
      { title: "To", cell: (one) => (one.expires ? localTime(one.latest) : "now") },
      { title: "Note", kind: "wrap muted", cell: (one) => one.description },
    ],
    ranges.slice(-RANGES_SHOWN),
  );
  const times = h("div", "stack", available, labelled("As of (local time)", time));
  function showTimes() {
    times.hidden = source.value !== "";
    time.required = !times.hidden;
  }
  showTimes();
  openForm({
    title: `Restore ${target.collectionName}`,
    kind: "roomy",
    content: [snapshots.length > 0 && labelled("Restore from", source), times, labelled("New collection", name)],
    submit: "Restore",
    async action() {
      const asOf = source.value ? "" : await exactTime(target, proposed ? [proposed, ...ranges] : ranges, time.value);
      await restore(target, source.value || `@${asOf}`, name.value.trim()).catch((error) => {
        throw new Error(messageOf(error).replace(UTC_TIME, localTime));
      });
      return `Restored as ${name.value}${asOf && `, with the state of ${localTime(asOf)}`}`;
    },
    after: () => navigate(collectionHref({ dbName: target.dbName, collectionName: name.value.trim() })),
  });
}

/**
 * Return the UTC time that an entered one stands for. The page shows whole seconds, so that of a range's end or start
 * stands for that end or start.
 * @param {Target} target
 * @param {Range[]} ranges
 * @param {string} entered
 */
async function exactTime(target, ranges, entered) {
  const enteredMs = new Date(entered).getTime();
  /** @param {string} bound */
  const isEntered = (bound) => Math.floor(Date.parse(bound) / 1000) * 1000 === enteredMs;
  const ended = ranges.find((one) => isEntered(one.latest));
  if (ended) return ended.latest;
  const started = ranges.find((one) => isEntered(one.earliest));
  if (!started) return new Date(enteredMs).toISOString();
  /** @type {{ranges: Range[]}} */
  const history = await call("elanus/history", target);
  const now = history.ranges.find((one) => one.snapshotName === started.snapshotName) ?? started;
  if (now.earliest === started.earliest) return started.earliest;
  return new Date(Math.min(Date.parse(now.earliest) + EXPIRY_MARGIN_MS, Date.parse(now.latest))).toISOString();
}

/**
 * @param {Target} target
 * @param {string} snapshotName
 * @param {string} name
 */
async function restore({ dbName, collectionName }, snapshotName, name) {
  const body = { sourceDbName: dbName, sourceCollectionName: collectionName, snapshotName, targetCollectionName: name };
  const { jobId } = await call("snapshots/restore", body, { timeoutS: LONG_TIMEOUT_S });
  for (;;) {
    const job = await call("jobs/snapshot/describe", { dbName, jobId });
    if (job.state === "RestoreSnapshotCompleted") return;
    if (job.state === "RestoreSnapshotFailed") throw new Error(job.reason);
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}
