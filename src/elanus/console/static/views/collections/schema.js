/** The Schema tab: fields, indexes, partitions, aliases, snapshots and properties. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Field} from "../../lib/schema.js" */
import { badge, card, deferred, facts, padded, table } from "../../components/blocks.js";
import { button, iconButton, input, labelled } from "../../components/controls.js";
import { confirmDestroy, openForm } from "../../components/dialog.js";
import { plainText } from "../../components/values.js";
import { call } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { fromPairs, sourceLabel, typeLabel } from "../../lib/schema.js";
import { fieldEditor } from "./field_editor.js";
import { undoNote } from "./history.js";
import { indexCard } from "./indexes.js";

const NAMES_SHOWN = 200;
/** The things of a collection that have only a name, with their routes and privileges. */
const NAMED = [
  {
    title: "Partitions",
    noun: "partition",
    privileges: ["ShowPartitions", "CreatePartition", "DropPartition"],
    warning: "This deletes all rows of the partition.",
  },
  {
    title: "Aliases",
    noun: "alias",
    privileges: ["ListAliases", "CreateAlias", "DropAlias"],
    warning: "Clients that use this alias will no longer find the collection.",
  },
  {
    title: "Snapshots",
    noun: "snapshot",
    privileges: ["ListSnapshots", "CreateSnapshot", "DropSnapshot"],
    warning: "The collection can no longer be restored to this state.",
  },
];

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export async function render(context, collection) {
  const { described } = collection;
  const named = NAMED.filter((kind) => context.can(kind.privileges[0])).map((kind) =>
    namesCard(context, collection, kind),
  );
  /** @type {[string, string][]} */
  const properties = [
    ["Collection id", String(described.collectionID)],
    ...Object.entries(fromPairs(described.properties)),
  ];
  return [
    fieldCard(context, collection),
    context.can("IndexDetail") && indexCard(context, collection),
    h("div", "columns thirds", named),
    card("Properties", null, padded(facts(properties))),
  ];
}

/**
 * @param {Context} context
 * @param {Collection} collection
 */
function fieldCard({ can }, collection) {
  const add =
    can("AddCollectionField") && button("Add field", () => addField(collection), { icon: "plus", kind: "small" });
  const rows = table(
    "Fields",
    [
      { title: "Name", cell: (field) => h("span", "strong", field.name) },
      { title: "Type", cell: (field) => h("code", "", typeLabel(field)) },
      { title: "Attributes", cell: (field) => h("span", "chips", attributes(field)) },
      { title: "Details", kind: "wrap muted detail", cell: details },
    ],
    collection.fields,
  );
  return card("Fields", [collection.isDynamic && "Other fields are accepted too", add], rows);
}

/** @param {Field} field */
function attributes(field) {
  return [
    field.primaryKey && badge("Primary key", "accent"),
    field.autoId && badge("Generated"),
    field.partitionKey && badge("Partition key"),
    field.clusteringKey && badge("Clustering key"),
    field.nullable && badge("Nullable"),
    field.source && h("span", { title: field.source.inputs.join(", ") }, badge(sourceLabel(field.source), "accent")),
  ];
}

/** @param {Field} field */
function details(field) {
  const params = Object.entries(field.params).filter(([name]) => name !== "dim");
  const preset = field.defaultValue && `default ${plainText(Object.values(field.defaultValue.Data)[0])}`;
  return [field.description, preset, ...params.map((pair) => pair.join(" "))].filter(Boolean).join(" · ");
}

/** @param {Collection} collection */
function addField({ target }) {
  const editor = fieldEditor("", "VarChar");
  openForm({
    title: "Add a field",
    kind: "wide",
    content: [
      h("div", "field-rows", h("div", "", editor.cells)),
      h("p", "muted", "Existing rows get null in the new field."),
    ],
    submit: "Add field",
    async action() {
      const schema = { ...editor.body(), nullable: true };
      await call("collections/fields/add", { ...target, schema });
      return `Added ${schema.fieldName}`;
    },
  });
}

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {(typeof NAMED)[number]} kind
 */
function namesCard({ can, signal }, { target }, { title, noun, privileges, warning }) {
  /** @type {(verb: string, name: string) => Promise<void>} */
  const change = (verb, name) => call(`${title.toLowerCase()}/${verb}`, { ...target, [`${noun}Name`]: name });
  const create = () => {
    const name = input({ required: true });
    const action = () => change("create", name.value.trim()).then(() => `Created ${name.value}`);
    openForm({ title: `New ${noun}`, content: [labelled("Name", name)], submit: "Create", action });
  };
  /** @param {string} name */
  const item = (name) => {
    const action = async () => {
      // The server refuses to drop a loaded partition.
      if (noun === "partition" && can("Release"))
        await call("partitions/release", { ...target, partitionNames: [name] });
      await change("drop", name);
      return `Dropped ${name}`;
    };
    const typed = noun === "alias" ? "" : name;
    const drop = async () => {
      const text = noun === "partition" ? `${warning} ${await undoNote(can, target)}` : warning;
      confirmDestroy({ title: `Drop ${name}`, warning: text, typed, submit: `Drop ${noun}`, action });
    };
    const canDrop = can(privileges[2]) && !name.startsWith("_default");
    return h("li", "", h("span", "", name), canDrop && iconButton("trash", `Drop ${noun} ${name}`, drop));
  };
  const list = call(`${title.toLowerCase()}/list`, target, { signal }).then((/** @type {string[]} */ names) => {
    if (!names.length) return padded(h("p", "muted", `No ${title.toLowerCase()}`));
    const rest = names.length > NAMES_SHOWN && h("li", "muted", `and ${count(names.length - NAMES_SHOWN)} more`);
    return h("ul", { class: "names", tabindex: 0, "aria-label": title }, names.slice(0, NAMES_SHOWN).map(item), rest);
  });
  return card(title, can(privileges[1]) && iconButton("plus", `New ${noun}`, create), deferred(list));
}
