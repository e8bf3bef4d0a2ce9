/** The dialogs that insert a row, and edit one. An edit sends only the changed fields, as an update. */

/** @import {Collection, Field, Key, Row} from "../../lib/schema.js" */
import { button, checkbox, labelled } from "../../components/controls.js";
import { openForm } from "../../components/dialog.js";
import { ControlError } from "../../components/problems.js";
import { plainText } from "../../components/values.js";
import { call } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { parse, RawJson, stringify } from "../../lib/json.js";
import {
  exampleValue,
  fieldsIn,
  isDense,
  isPlaceholder,
  isText,
  isVector,
  isWritable,
  lengthOf,
  parseKey,
  typeLabel,
  valueIn,
} from "../../lib/schema.js";
import { isPlain, valueFault } from "../../lib/typed_values.js";

/**
 * @param {Collection} collection
 * @param {Key} rowKey
 * @param {Row} row
 * @param {() => void} after
 */
export function openRowEditor(collection, rowKey, row, after) {
  const { key, target } = collection;
  const fields = fieldsIn(collection, [row]).filter((field) => field !== key && !field.source && !isPlaceholder(field));
  const editors = fields.map((field) => valueEditor(field, row));
  openForm({
    title: "Edit row",
    kind: "wide",
    content: editors.map((editor) => editor.element),
    submit: "Save",
    async action() {
      const changes = editors.filter((editor) => editor.isChanged()).map((editor) => [editor.name, editor.value()]);
      if (!changes.length) return "Nothing was changed";
      const body = { ...target, filter: `${key.name} in {keys}`, exprParams: { keys: [rowKey] } };
      const { written } = await call("elanus/update", { ...body, set: Object.fromEntries(changes) });
      if (!written) throw new Error("Nothing was saved: the row was deleted, or a row policy protects it.");
      return "Saved the row";
    },
    after,
  });
}

/**
 * @param {Collection} collection
 * @param {() => void} after
 */
export function openRowInserter(collection, after) {
  const { key, target } = collection;
  const fields = collection.fields.filter((field) => isWritable(field) && !isPlaceholder(field));
  const zeros = collection.fields.filter(isPlaceholder).map((field) => [field.name, Array(lengthOf(field)).fill(0)]);
  const editors = fields.map((field) =>
    valueEditor(field, field.nullable && !field.defaultValue ? { [field.name]: null } : {}),
  );
  const others = h("textarea", { class: "mono", rows: 1, spellcheck: "false", placeholder: '{"name": "value"}' });
  openForm({
    title: "Insert a row",
    kind: "wide",
    content: [...editors.map((editor) => editor.element), collection.isDynamic && labelled("Other fields", others)],
    submit: "Insert",
    async action() {
      // An untouched field gets its default, if it has one.
      const filled = editors.filter((editor, index) => editor.isChanged() || !fields[index].defaultValue);
      const values = [...zeros, ...filled.map((one) => [one.name, one.value()])];
      const row = { ...otherFields(others.value), ...Object.fromEntries(values) };
      if (!key.autoId) {
        // An insert would replace that row, or store a second one with its key.
        const id = [parseKey(collection, isText(key) ? row[key.name] : row[key.name].text)];
        const found = await call("entities/get", {
          ...target,
          id,
          outputFields: [key.name],
          consistencyLevel: "Strong",
        });
        if (found.length) throw new Error(`A row with this ${key.name} exists already. Edit that row instead.`);
      }
      await call("entities/insert", { ...target, data: [row] });
      return "Inserted the row";
    },
    after,
  });
}

/** @param {string} text Throws an Error unless it is empty or a JSON object. */
function otherFields(text) {
  try {
    if (/^\s*(\{|$)/.test(text)) return parse(text.trim() || "{}");
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;
  }
  throw new Error('Other fields must be a JSON object, such as {"year": 1979}.');
}

/**
 * @param {Field} field
 * @param {Row} row It lacks the field if the row is new.
 */
function valueEditor(field, row) {
  const stored = valueIn(field, row);
  const wasNull = row[field.name] === null;
  const isNew = stored === undefined;
  const text = wasNull || isNew ? "" : isPlain(field) || field.type === "JSON" ? row[field.name] : stringify(stored);
  const rows = Math.min(isVector(field) ? 2 : 8, text.split("\n").length + Math.floor(text.length / 90));
  const area = h("textarea", { class: isPlain(field) ? "" : "mono", rows, spellcheck: "false" }, text);
  const initial = area.value; // A text area normalizes line ends, which is no edit.
  const isNull = checkbox("Null", wasNull);
  area.addEventListener("input", () => {
    isNull.control.checked = false;
  });
  if (isNew && !isText(field) && !isDense(field)) area.placeholder = `Such as ${plainText(exampleValue(field))}`;
  if (isNew && field.defaultValue) area.placeholder = "The default";
  const randomize = () => {
    area.value = stringify(exampleValue(field));
    isNull.control.checked = false;
  };
  const random = isNew && isDense(field) && button("Random vector", randomize, { kind: "small" });
  const label = [field.name, " ", h("small", "", typeLabel(field))];
  return {
    name: field.name,
    element: h("div", "value-editor", labelled(label, area), field.nullable ? isNull.element : random),
    isChanged: () => area.value !== initial || isNull.control.checked !== wasNull,
    value() {
      if (isNull.control.checked) return null;
      const fault = valueFault(field, area.value);
      if (fault) throw new ControlError(area, fault);
      return isPlain(field) ? area.value : new RawJson(area.value);
    },
  };
}
