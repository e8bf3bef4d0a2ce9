/** The dialog that edits a row. Only changed fields are sent, as a partial update. */

/** @import {Collection, Field, Row} from "../../lib/schema.js" */
import { checkbox, labelled } from "../../components/controls.js";
import { openForm } from "../../components/dialog.js";
import { call } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { RawJson, stringify } from "../../lib/json.js";
import { fieldsIn, isText, isVector, typeLabel, valueIn } from "../../lib/schema.js";

/** @param {Field} field Return whether its values are typed without quotes. */
const isPlain = (field) => isText(field) || ["Geometry", "Timestamptz"].includes(field.type);

/**
 * @param {Collection} collection
 * @param {Row} row
 * @param {() => void} after
 */
export function openRowEditor(collection, row, after) {
  const { key, target } = collection;
  const fields = fieldsIn(collection, [row]).filter((field) => field !== key && !field.source);
  const editors = fields.map((field) => valueEditor(field, row));
  openForm({
    title: "Edit row",
    kind: "wide",
    content: editors.map((editor) => editor.element),
    submit: "Save",
    async action() {
      const changes = editors.filter((editor) => editor.isChanged()).map((editor) => [editor.name, editor.value()]);
      if (!changes.length) return "Nothing was changed";
      const data = [Object.fromEntries([[key.name, row[key.name]], ...changes])];
      await call("entities/upsert", { ...target, data, partialUpdate: true });
      return "Saved the row";
    },
    after,
  });
}

/**
 * @param {Field} field
 * @param {Row} row
 */
function valueEditor(field, row) {
  const stored = valueIn(field, row);
  const wasNull = row[field.name] === null;
  const text = wasNull ? "" : isPlain(field) || field.type === "JSON" ? row[field.name] : stringify(stored);
  const rows = Math.min(isVector(field) ? 2 : 8, text.split("\n").length + Math.floor(text.length / 90));
  const area = h("textarea", { class: isPlain(field) ? "" : "mono", rows, spellcheck: "false" }, text);
  const initial = area.value; // A text area normalizes line ends, which is no edit.
  const isNull = checkbox("Null", wasNull);
  area.addEventListener("input", () => {
    isNull.control.checked = false;
  });
  const label = [field.name, " ", h("small", "", typeLabel(field))];
  return {
    name: field.name,
    element: h("div", "value-editor", labelled(label, area), field.nullable && isNull.element),
    isChanged: () => area.value !== initial || isNull.control.checked !== wasNull,
    value() {
      if (isNull.control.checked) return null;
      try {
        return isPlain(field) ? area.value : new RawJson(area.value);
      } catch {
        throw new Error(`${field.name} must be written as JSON, such as 12, true, "text" or [1, 2].`);
      }
    },
  };
}
