/** The Schema tab: fields, indexes, partitions, aliases, snapshots and properties. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Field} from "../../lib/schema.js" */
import { badge, card, facts, padded, table } from "../../components/blocks.js";
import { button } from "../../components/controls.js";
import { openForm } from "../../components/dialog.js";
import { plainText } from "../../components/values.js";
import { call } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { fromPairs, sourceLabel, typeLabel } from "../../lib/schema.js";
import { fieldEditor } from "./field_editor.js";
import { indexCard } from "./indexes.js";
import { namedPartCards } from "./named_parts.js";

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export async function render(context, collection) {
  const { described } = collection;
  /** @type {[string, string][]} */
  const properties = [
    ["Collection id", String(described.collectionID)],
    ...Object.entries(fromPairs(described.properties)),
  ];
  return [
    fieldCard(context, collection),
    context.can("IndexDetail") && indexCard(context, collection),
    h("div", "columns thirds", namedPartCards(context, collection.target)),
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
