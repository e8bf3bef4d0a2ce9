/** Short messages that appear in a corner and go away. */

import { isAbort, messageOf } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { icon } from "./icons.js";

const SHOWN_MS = { check: 3500, warning: 9000 };

export const toasts = h("div", { class: "toasts", role: "status", popover: "manual" });

/**
 * @param {string} message
 * @param {"check" | "warning"} [kind]
 */
export function toast(message, kind = "check") {
  const element = h("div", `toast ${kind}`, icon(kind), h("span", "", message));
  toasts.append(element);
  // Showing it again puts it above a dialog that was opened since.
  toasts.hidePopover();
  toasts.showPopover();
  setTimeout(() => element.remove(), SHOWN_MS[kind]);
}

/** @param {unknown} error */
export function reportFailure(error) {
  if (!isAbort(error)) toast(messageOf(error), "warning");
}
