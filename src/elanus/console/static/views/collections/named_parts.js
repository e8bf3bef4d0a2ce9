/** The cards of the things of a collection that have only a name: partitions, aliases and snapshots. */

/** @import {Child} from "../../lib/dom.js" */
/** @import {Context} from "../../lib/router.js" */
/** @import {Target} from "../../lib/schema.js" */
/** @import {Snapshot} from "./history.js" */
import { card, deferred, padded } from "../../components/blocks.js";
import { iconButton, input, labelled } from "../../components/controls.js";
import { confirmDestroy, openForm, removeButton } from "../../components/dialog.js";
import { call, LONG_TIMEOUT_S, messageOf } from "../../lib/api.js";
import { finishOrUndo, requireNew } from "../../lib/changes.js";
import { h } from "../../lib/dom.js";
import { count, sentenceCase } from "../../lib/format.js";
import { dropSnapshotButton, fetchHistory, offerRestore, undoNote } from "./history.js";

/** @typedef {string | Snapshot} Part */
/**
 * @typedef {object} Kind
 * @property {string} noun
 * @property {string} plural Also the first part of its routes.
 * @property {string} listPrivilege
 * @property {(target: Target, signal: AbortSignal) => Promise<Part[]>} [list] By default, its route `list` is called.
 * @property {(can: Context["can"], target: Target, part: any) => Child} actions
 */

const NAMES_SHOWN = 200;
/** @type {Kind[]} */
const KINDS = [
  { noun: "partition", plural: "partitions", listPrivilege: "ShowPartitions", actions: partitionActions },
  { noun: "alias", plural: "aliases", listPrivilege: "ListAliases", actions: aliasActions },
  {
    noun: "snapshot",
    plural: "snapshots",
    listPrivilege: "ListSnapshots",
    list: async (target, signal) => (await fetchHistory(target, signal)).snapshots,
    actions: snapshotActions,
  },
];

/**
 * @param {Context} context
 * @param {Target} target
 */
export function namedPartCards(context, target) {
  return KINDS.filter((kind) => context.can(kind.listPrivilege)).map((kind) => namesCard(context, target, kind));
}

/**
 * @param {Context} context
 * @param {Target} target
 * @param {Kind} kind
 */
function namesCard({ can, signal }, target, { noun, plural, list, actions }) {
  const title = sentenceCase(plural);
  const create = () => {
    const box = input({ required: true });
    const action = async () => {
      const name = box.value.trim();
      await requireNew(plural, target, name);
      await call(`${plural}/create`, { ...target, [`${noun}Name`]: name });
      return `Created ${name}`;
    };
    openForm({ title: `New ${noun}`, content: [labelled("Name", box)], submit: "Create", action });
  };
  /** @param {Part} part */
  const item = (part) => {
    const name = typeof part === "string" ? part : part.snapshotName;
    return h("li", "", h("span", "", name), h("div", "inline", actions(can, target, part)));
  };
  /** @type {Promise<Part[]>} */
  const listed = list?.(target, signal) ?? call(`${plural}/list`, target, { signal });
  const content = listed.then((names) => {
    if (!names.length) return padded(h("p", "muted", `No ${plural}`));
    const rest = names.length > NAMES_SHOWN && h("li", "muted", `and ${count(names.length - NAMES_SHOWN)} more`);
    return h("ul", { class: "names", tabindex: 0, "aria-label": title }, names.slice(0, NAMES_SHOWN).map(item), rest);
  });
  return card(
    title,
    can(`Create${sentenceCase(noun)}`) && iconButton("plus", `New ${noun}`, create),
    deferred(content),
  );
}

/** @type {Kind["actions"]} */
function partitionActions(can, target, name) {
  const drop = async () =>
    confirmDestroy({
      title: `Drop ${name}`,
      warning: `This deletes all rows of the partition. ${await undoNote(can, target)}`,
      typed: name,
      submit: "Drop partition",
      action: () => dropPartition(can, target, name).then(() => `Dropped ${name}`),
    });
  return can("DropPartition") && !name.startsWith("_default") && iconButton("trash", `Drop partition ${name}`, drop);
}

/**
 * Drop a partition. It is released only if the server has no other objection than that it is loaded.
 * @param {Context["can"]} can
 * @param {Target} target
 * @param {string} partitionName
 */
async function dropPartition(can, target, partitionName) {
  const drop = () => call("partitions/drop", { ...target, partitionName }, { timeoutS: LONG_TIMEOUT_S });
  try {
    return await drop();
  } catch (error) {
    if (!messageOf(error).includes("partition is loaded")) throw error;
  }
  if (!can("Release")) {
    throw new Error(`${partitionName} is loaded. Have it released first, or ask for the privilege Release.`);
  }
  const some = { ...target, partitionNames: [partitionName] };
  await finishOrUndo(
    () => call("partitions/release", some).then(drop),
    () => call("partitions/load", some).then(() => `${partitionName} is loaded again.`),
    `${partitionName} may be released, so that reads leave out its rows until the collection is loaded again.`,
  );
}

/** @type {Kind["actions"]} */
function aliasActions(can, target, aliasName) {
  return (
    can("DropAlias") &&
    removeButton("trash", {
      title: `Drop alias ${aliasName}`,
      warning: "Clients that use this alias will no longer find the collection.",
      submit: "Drop alias",
      action: () => call("aliases/drop", { ...target, aliasName }).then(() => `Dropped ${aliasName}`),
    })
  );
}

/** @type {Kind["actions"]} */
function snapshotActions(can, target, snapshot) {
  const restore = () => offerRestore(target, snapshot);
  return [
    can("RestoreSnapshot") && iconButton("again", `Restore snapshot ${snapshot.snapshotName}`, restore),
    can("DropSnapshot") && dropSnapshotButton(target, snapshot),
  ];
}
