/** The side panel that shows one row in full, and edits or deletes it. */

/** @import {Child} from "../../lib/dom.js" */
/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Field, Key, Row} from "../../lib/schema.js" */
import { deferred } from "../../components/blocks.js";
import { button, copyButton, iconButton } from "../../components/controls.js";
import { confirmDestroy, openDialog } from "../../components/dialog.js";
import { icon } from "../../components/icons.js";
import { toast } from "../../components/toast.js";
import { fullValue, plainText } from "../../components/values.js";
import { call } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { counted } from "../../lib/format.js";
import { collectionHref, refresh } from "../../lib/router.js";
import { countRows, fetchRow, fieldsIn, isVector, typeLabel, valueIn } from "../../lib/schema.js";
import { openRowEditor } from "./row_editor.js";

/**
 * A button that opens a row.
 * @param {Key} key
 * @param {() => void} onclick
 * @param {Child} [label] By default the key.
 */
export function rowButton(key, onclick, label = plainText(key)) {
  const attributes = { type: "button", class: "link strong", "data-key": String(key), onclick };
  return h("button", attributes, label || h("span", "null", "empty"));
}

/**
 * Ask for confirmation, delete these rows, and offer to undo that.
 * @param {Collection} collection
 * @param {Key[]} keys
 * @param {() => void} after
 */
export async function confirmDeleteRows({ target, key }, keys, after) {
  const rows = keys.length > 1 ? counted(keys.length, "row") : "row";
  const body = { ...target, filter: `${key.name} in {keys}`, exprParams: { keys } };
  /** @returns {Promise<string>} The server's time, or nothing if it would refuse this user an undelete. */
  const undoTime = () =>
    call("elanus/undelete", { ...body, asOf: "0s", dryRun: true }).then(
      ({ asOf }) => asOf,
      () => "",
    );
  const outlook = (await undoTime()) ? "You can undo it right afterwards." : "It cannot be undone here.";
  confirmDestroy({
    title: `Delete ${keys.length > 1 ? rows : "this row"}`,
    warning: `This deletes ${keys.length > 1 ? rows : `the row ${plainText(keys[0])}`}. ${outlook}`,
    submit: `Delete ${rows}`,
    async action() {
      const asOf = await undoTime();
      const storedCount = await countRows(body).catch(() => null); // A refused query must not block the delete.
      // The server counts the keys of a delete, also those that no row has.
      const deletedCount = Math.min(storedCount ?? Infinity, (await call("entities/delete", body)).deleteCount);
      const rest = deletedCount < keys.length ? ` of ${keys.length}. The rest is gone already, or protected.` : "";
      const message = `Deleted ${storedCount === null ? "up to " : ""}${counted(deletedCount, "row")}${rest}`;
      if (asOf && deletedCount) offerUndo(message, { ...body, asOf });
      else toast(message);
      return "";
    },
    after,
  });
}

/**
 * Report a delete. The offer to undo it stays if that fails.
 * @param {string} message
 * @param {object} undelete The body of that request.
 */
function offerUndo(message, undelete) {
  const undo = async () => {
    const { written } = await call("elanus/undelete", undelete);
    shown.remove();
    toast(`Brought back ${counted(written, "row")}`);
    refresh();
  };
  const dismiss = iconButton("close", "Dismiss", () => shown.remove());
  const shown = toast(message, "check", [button("Undo", undo, { kind: "small" }), dismiss]);
}

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {Key} key
 * @param {() => void} onChange Called after the row was edited or deleted.
 */
export function openRow({ can, signal }, collection, key, onChange) {
  const { target } = collection;
  const after = () => {
    dialog.close();
    onChange();
  };
  const remove = () => confirmDeleteRows(collection, [key], after);
  const content = fetchRow(collection, key, ["*"], signal).then((row) => {
    const similar = collectionHref(target, "search", { by: "row", q: String(key) });
    const actions = h(
      "div",
      "row",
      can("Search") &&
        collection.fields.some(isVector) &&
        h("a", { class: "button", href: similar }, icon("search"), "Find similar"),
      can("Upsert") && button("Edit", () => openRowEditor(collection, key, row, after), { icon: "edit" }),
      can("Delete") && button("Delete", remove, { icon: "trash", kind: "destructive" }),
    );
    return h(
      "div",
      "dialog-body",
      actions,
      h(
        "div",
        "entries",
        fieldsIn(collection, [row]).map((field) => entry(field, row)),
      ),
    );
  });
  const dialog = openDialog(`Row ${plainText(key, 60)}`, "drawer", deferred(content));
  dialog.addEventListener("click", (event) => event.target === dialog && event.offsetX < 0 && dialog.close());
}

/**
 * @param {Field} field
 * @param {Row} row
 */
function entry(field, row) {
  const copy = copyButton(() => plainText(valueIn(field, row), Infinity));
  return h(
    "div",
    "",
    h("div", "row", h("h3", "", field.name), h("small", "", typeLabel(field)), copy),
    fullValue(field, row),
  );
}
