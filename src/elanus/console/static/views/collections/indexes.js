/** A collection's indexes, and the dialog that creates one. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Field} from "../../lib/schema.js" */
import { card, deferred, estimateNote, padded, progress, stateBadge, table } from "../../components/blocks.js";
import { button, input, labelled, select } from "../../components/controls.js";
import { openForm, removeButton } from "../../components/dialog.js";
import { reportFailure } from "../../components/toast.js";
import { call } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { parseParams } from "../../lib/params.js";
import { fromPairs, isNumber, isVector } from "../../lib/schema.js";
import { poll } from "../../lib/tasks.js";
import { metricsFor } from "./field_editor.js";

/**
 * @typedef {object} Index
 * @property {string} indexName
 * @property {string} fieldName
 * @property {string} indexType
 * @property {string} metricType
 * @property {string} indexState
 * @property {string} failReason
 * @property {number} indexedRows
 * @property {number} totalRows
 * @property {{key: string, value: string}[]} indexParams
 */

const WHOLE_DOCUMENTS = "json_cast_type=JSON";

/** @param {Index} index */
const isBuilding = (index) => ["Unissued", "InProgress"].includes(index.indexState);

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export function indexCard({ can, signal }, collection) {
  const { target } = collection;
  const content = h("div");
  /** @type {Index[]} */
  let indexes = [];
  /** @param {AbortSignal} signal */
  const update = async (signal) => {
    /** @type {string[]} */
    const names = await call("indexes/list", target, { signal });
    indexes = (
      await Promise.all(names.map((indexName) => call("indexes/describe", { ...target, indexName }, { signal })))
    ).flat();
    const none = padded(
      h("p", "muted", "No indexes. Every vector field needs one before the collection can be loaded."),
    );
    fill(
      content,
      indexes.length ? [indexTable(collection, indexes, can("DropIndex")), h("footer", "", estimateNote())] : none,
    );
  };
  poll(signal, 2000, async (step) => (indexes.some(isBuilding) ? update(step) : undefined), reportFailure);
  const create =
    can("CreateIndex") &&
    button("Create index", () => createIndex(collection, indexes), { icon: "plus", kind: "small" });
  return card("Indexes", create, deferred(update(signal).then(() => content)));
}

/**
 * @param {Collection} collection
 * @param {Index[]} indexes
 * @param {boolean} canDrop
 */
function indexTable({ target }, indexes, canDrop) {
  /** @param {Index} index */
  const dropButton = ({ indexName }) =>
    removeButton("trash", {
      title: `Drop index ${indexName}`,
      warning: "The rows stay. A vector index can be dropped only while the collection is released.",
      submit: "Drop index",
      action: () => call("indexes/drop", { ...target, indexName }).then(() => `Dropped ${indexName}`),
    });
  /** @param {Index} index */
  const params = (index) => {
    const { index_type, metric_type, params: nested = "{}", ...flat } = fromPairs(index.indexParams);
    return Object.entries({ ...parseParams(nested), ...flat })
      .map((pair) => pair.join(" "))
      .join(" · ");
  };
  /** @param {Index} index */
  const state = (index) => {
    if (isBuilding(index)) return progress(`Building ${index.indexName}`, index.indexedRows / (index.totalRows || 1));
    return index.indexState === "Failed"
      ? [stateBadge("Failed", "bad"), ` ${index.failReason}`]
      : stateBadge("Built", "good");
  };
  return table(
    "Indexes",
    [
      { title: "Field", cell: (index) => h("span", { class: "strong", title: index.indexName }, index.fieldName) },
      { title: "Type", cell: (index) => h("code", "", index.indexType) },
      { title: "Metric", cell: (index) => index.metricType },
      { title: "Parameters", kind: "wrap muted detail", cell: params },
      { title: "State", kind: "wrap", cell: state },
      {
        title: "Indexed rows",
        kind: "number",
        cell: (index) => `${count(index.indexedRows)} of ${count(index.totalRows)}`,
      },
      canDrop && { title: "Actions", kind: "actions", cell: dropButton },
    ],
    indexes,
  );
}

/** @param {Field} field Return the usual index types for a field. */
function typesFor(field) {
  if (field.type === "SparseFloatVector") return ["SPARSE_INVERTED_INDEX"];
  if (field.type === "BinaryVector") return ["BIN_FLAT", "BIN_IVF_FLAT"];
  if (field.type === "Geometry") return ["RTREE"];
  if (isVector(field))
    return ["HNSW", "HNSW_SQ", "IVF_FLAT", "IVF_SQ8", "IVF_PQ", "IVF_RABITQ", "SCANN", "DISKANN", "FLAT"];
  return [
    "INVERTED",
    "BITMAP",
    ...(isNumber(field) ? ["STL_SORT"] : []),
    ...(field.type === "VarChar" ? ["NGRAM"] : []),
  ];
}

/**
 * @param {Collection} collection
 * @param {Index[]} existing
 */
function createIndex({ target, fields }, existing) {
  const bare = fields.filter((one) => !existing.some((index) => index.fieldName === one.name));
  const names = fields.map((one) => one.name);
  const field = select(names, (bare.find(isVector) ?? bare.find((one) => !one.primaryKey))?.name, { onchange: update });
  const [type, metric] = [select([]), select([])];
  const metricField = labelled("Metric", metric);
  const params = input({ placeholder: "M=16, efConstruction=200" });
  const hint = h("span");

  function update() {
    const chosen = fields[field.selectedIndex];
    const metrics = chosen.source?.kind === "BM25" ? ["BM25"] : metricsFor(chosen.type);
    fill(type, [...select(["AUTOINDEX", ...typesFor(chosen)]).options]);
    fill(metric, [...select(isVector(chosen) ? metrics : []).options]);
    type.selectedIndex = metric.selectedIndex = 0;
    metricField.hidden = !isVector(chosen);
    const isJson = chosen.type === "JSON";
    if (["", WHOLE_DOCUMENTS].includes(params.value)) params.value = isJson ? WHOLE_DOCUMENTS : "";
    fill(
      hint,
      isJson
        ? "A JSON field needs json_cast_type: JSON for whole documents, or DOUBLE, VARCHAR or BOOL with a json_path."
        : "Optional. AUTOINDEX chooses the type and its parameters.",
    );
  }

  update();
  openForm({
    title: "Create an index",
    content: [
      labelled("Field", field),
      h("div", "form-row", labelled("Type", type), metricField),
      labelled("Parameters", params, hint),
    ],
    submit: "Create index",
    async action() {
      const index = {
        fieldName: field.value,
        indexType: type.value,
        metricType: metric.value,
        params: parseParams(params.value),
      };
      const countIndexes = async () => (await call("indexes/list", target)).length;
      const before = await countIndexes();
      await call("indexes/create", { ...target, indexParams: [index] });
      if ((await countIndexes()) === before) throw new Error(`${field.value} has this index already.`);
      return `Building an index on ${field.value}`;
    },
  });
}
