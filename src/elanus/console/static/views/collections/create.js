/** The dialog that creates a collection. */

import { button, checkbox, iconButton, input, labelled, select } from "../../components/controls.js";
import { openForm } from "../../components/dialog.js";
import { call, isRefusal } from "../../lib/api.js";
import { finishOrUndo, requireNew } from "../../lib/changes.js";
import { h } from "../../lib/dom.js";
import { collectionHref, navigate } from "../../lib/router.js";
import { rightsOn } from "../../lib/session.js";
import { fieldEditor, metricsFor } from "./field_editor.js";

/** @typedef {ReturnType<typeof fieldEditor>} FieldEditor */

/** @param {string[]} databases Those in which the user may create a collection. */
export function openCreateCollection(databases) {
  const name = input({ required: true });
  const database = select(databases);
  const metric = select(metricsFor("FloatVector"));
  const dynamic = checkbox("Accept fields that are not in the schema", true);
  /** @type {Set<FieldEditor>} */
  const editors = new Set();
  const rows = h("div", "field-rows");

  /** @type {(fieldName: string, type: string, isKey?: boolean) => HTMLElement} */
  const add = (fieldName, type, isKey = false) => {
    const editor = fieldEditor(fieldName, type, { isKey, offersSearch: !isKey });
    const remove = iconButton("close", "Remove this field", () => editors.delete(editor) && row.remove(), {
      disabled: isKey,
    });
    const row = h("div", "", editor.cells, remove);
    editors.add(editor);
    rows.append(row);
    return editor.cells[0];
  };
  add("id", "Int64", true);
  add("vector", "FloatVector");

  const target = () => ({ dbName: database.value, collectionName: name.value.trim() });
  const addField = button("Add a field", () => add("", "VarChar").focus(), { icon: "plus", kind: "small" });
  openForm({
    title: "New collection",
    kind: "wide",
    content: [
      h(
        "div",
        "form-row",
        labelled("Name", name),
        databases.some((one) => one !== "default") && labelled("Database", database),
        labelled("Metric", metric),
      ),
      h("fieldset", "", h("legend", "", "Fields; the first is the primary key"), rows, addField),
      dynamic.element,
    ],
    submit: "Create",
    action() {
      const { fields, functions, indexParams } = definition([...editors], metric.value);
      const schema = { fields, functions, enableDynamicField: dynamic.control.checked };
      return create(target(), schema, indexParams);
    },
    after: () => navigate(collectionHref(target(), "schema")),
  });
}

/**
 * Create a collection, and index and load it as far as the user may. Return the message of success.
 * @param {{dbName: string, collectionName: string}} target
 * @param {object} schema
 * @param {object[]} indexParams
 */
async function create(target, schema, indexParams) {
  const { dbName, collectionName } = target;
  const { can } = await rightsOn(target);
  await requireNew("collections", { dbName }, collectionName);
  await call("collections/create", { ...target, schema });
  if (!can("CreateIndex")) return `Created ${collectionName} without indexes, which need the privilege CreateIndex.`;
  const leftover = `${collectionName} was created, but may not be loaded. Index and load it on its page, or drop it.`;
  await finishOrUndo(
    async () => {
      await call("indexes/create", { ...target, indexParams });
      if (can("Load")) await call("collections/load", target);
    },
    async (error) => {
      if (!isRefusal(error)) return leftover;
      await call("collections/drop", target);
      return `The new collection ${collectionName} was dropped again.`;
    },
    leftover,
  );
  return `Created ${collectionName}${can("Load") ? "" : ". Loading it needs the privilege Load."}`;
}

/**
 * Return the fields, with a BM25 function for each searched text and an index for each vector.
 * @param {FieldEditor[]} editors
 * @param {string} metric For dense float vectors.
 */
function definition(editors, metric) {
  const declared = editors.map((editor) => editor.body());
  const searched = declared.filter((_, index) => editors[index].isSearched()).map((field) => field.fieldName);
  const vectorIndexes = declared
    .filter((field) => field.dataType.endsWith("Vector"))
    .map(({ fieldName, dataType }) => {
      const metricType = metricsFor(dataType).includes(metric) ? metric : metricsFor(dataType)[0];
      return { fieldName, indexType: "AUTOINDEX", metricType };
    });
  const outputs = searched.map((text) => `${text}_bm25`);
  return {
    fields: [...declared, ...outputs.map((fieldName) => ({ fieldName, dataType: "SparseFloatVector" }))],
    functions: outputs.map((name, index) => ({
      name,
      type: "BM25",
      inputFieldNames: [searched[index]],
      outputFieldNames: [name],
    })),
    indexParams: [
      ...vectorIndexes,
      ...outputs.map((fieldName) => ({ fieldName, indexType: "AUTOINDEX", metricType: "BM25" })),
    ],
  };
}
