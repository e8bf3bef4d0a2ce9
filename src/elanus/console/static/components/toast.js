/** Short messages that appear in a corner and go away. */

import { isAbort, messageOf } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { icon } from "./icons.js";

const SHOWN_MS = { check: 3500, warning: 9000, offer: 30000 };

export const toasts = h("div", { class: "toasts", role: "status", popover: "manual" });

/**
 * @param {string} message
 * @param {"check" | "warning"} [kind]
 * @param {HTMLElement} [offer] A button, which also dismisses the message.
 */
export function toast(message, kind = "check", offer = undefined) {
  const element = h("div", `toast ${kind}`, icon(kind), h("span", "", message), offer);
  offer?.addEventListener("click", () => element.remove());
  toasts.append(element);
  // Showing it again puts it above a dialog that was opened since.
  toasts.hidePopover();
  toasts.showPopover();
  setTimeout(() => element.remove(), SHOWN_MS[offer ? "offer" : kind]);
}

/** @param {unknown} error */
export function reportFailure(error) {
  if (!isAbort(error)) toast(messageOf(error), "warning");
}
