/** Shows why a form was refused, and marks the control at fault. */

import { messageOf } from "../lib/api.js";
import { fill } from "../lib/dom.js";
import { notice } from "./blocks.js";

/** An error that the user corrects in this control. */
export class ControlError extends Error {
  /**
   * @param {HTMLElement} control
   * @param {string} message
   */
  constructor(control, message) {
    super(message);
    this.control = control;
  }
}

/**
 * Show an error in an element of a form. The control of a ControlError is marked until the form is submitted again.
 * @param {HTMLElement} place
 * @param {unknown} error
 */
export function showProblem(place, error) {
  fill(place, notice("bad", messageOf(error)));
  place.scrollIntoView({ block: "nearest" });
  if (!(error instanceof ControlError)) return;
  const { control } = error;
  control.ariaInvalid = "true";
  control.focus();
  place.closest("form")?.addEventListener("submit", () => control.removeAttribute("aria-invalid"), {
    once: true,
    capture: true,
  });
}
