/** Modal dialogs: forms, confirmations and side panels. */

/** @import {Child} from "../lib/dom.js" */
/** @import {IconName} from "./icons.js" */
import { h, uniqueId } from "../lib/dom.js";
import { refresh } from "../lib/router.js";
import { button, form, iconButton, input, labelled, whileBusy } from "./controls.js";
import { showProblem } from "./problems.js";
import { toast } from "./toast.js";

/**
 * Open a dialog. It leaves the page when it is closed.
 * @param {string} title
 * @param {string} kind A class: `wide`, `drawer` or empty.
 * @param {...Child} children
 */
export function openDialog(title, kind, ...children) {
  const heading = h("h2", { id: uniqueId() }, title);
  const close = iconButton("close", "Close", () => dialog.close());
  const attributes = { class: kind, "aria-labelledby": heading.id, onclose: () => dialog.remove() };
  const dialog = h("dialog", attributes, h("header", "", heading, close), ...children);
  document.body.append(dialog);
  dialog.showModal();
  /** @type {HTMLElement | null} */ (dialog.querySelector("input, select, textarea"))?.focus();
  return dialog;
}

/**
 * @typedef {object} FormOptions
 * @property {string} title
 * @property {Child[]} content
 * @property {string} submit The label of the button.
 * @property {() => Promise<string>} action Returns the message of success, if any. Its error is shown in the dialog.
 * @property {() => void} [after] Runs after success; by default the view is rendered again.
 * @property {string} [kind]
 * @property {boolean} [isDestructive]
 */

/** @param {FormOptions} options */
export function openForm({ title, content, submit, action, after = refresh, kind = "", isDestructive }) {
  const problem = h("div");
  const confirm = h("button", `button ${isDestructive ? "danger" : "primary"}`, submit);
  const run = async () => {
    try {
      const message = await action();
      dialog.close();
      if (message) toast(message);
      after();
    } catch (error) {
      showProblem(problem, error);
    }
  };
  const cancel = button("Cancel", () => dialog.close());
  const parts = [h("div", "dialog-body", ...content, problem), h("footer", "", cancel, confirm)];
  const body = form("", () => whileBusy(confirm, run), parts);
  const dialog = openDialog(title, kind, body);
}

/** @typedef {Omit<FormOptions, "content"> & {warning: string, typed?: string}} Confirmation */

/**
 * Ask before something is destroyed or taken away. With `typed`, the user must type that name.
 * @param {Confirmation} options
 */
export function confirmDestroy({ warning, typed, ...options }) {
  const name = input({ required: true });
  const action = () => {
    if (typed && name.value !== typed) throw new Error(`That is not “${typed}”. Nothing was changed.`);
    return options.action();
  };
  const content = [h("p", "", warning), typed ? labelled(`Type “${typed}” to confirm`, name) : null];
  openForm({ ...options, content, action, isDestructive: true });
}

/**
 * Create the button that removes an item of a list, after a confirmation. The title is its label too.
 * @param {IconName} name
 * @param {Confirmation} options
 */
export const removeButton = (name, options) => iconButton(name, options.title, () => confirmDestroy(options));
