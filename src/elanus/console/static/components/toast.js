/** Short messages that appear in a corner and go away. */

import { isAbort, messageOf } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { icon } from "./icons.js";

const SHOWN_MS = { check: 3500, warning: 9000, offer: 30000 };

export const toasts = h("div", { class: "toasts", role: "status", popover: "manual" });

/**
 * Show a message in place of an equal one, and return its element.
 * @param {string} message
 * @param {"check" | "warning"} [kind]
 * @param {HTMLElement[]} [offers] Buttons. After a click on one, the message stays until the caller removes it.
 */
export function toast(message, kind = "check", offers = []) {
  const element = h("div", `toast ${kind}`, icon(kind), h("span", "", message), offers);
  for (const earlier of [...toasts.children]) if (earlier.textContent === message) earlier.remove();
  toasts.append(element);
  // Showing it again puts it above a dialog that was opened since.
  toasts.hidePopover();
  toasts.showPopover();
  const timer = setTimeout(() => element.remove(), SHOWN_MS[offers.length ? "offer" : kind]);
  for (const offer of offers) offer.addEventListener("click", () => clearTimeout(timer));
  return element;
}

/** @param {unknown} error */
export function reportFailure(error) {
  if (!isAbort(error)) toast(messageOf(error), "warning");
}
