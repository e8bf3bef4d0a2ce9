/** Buttons and form controls. */

/** @import {Child} from "../lib/dom.js" */
/** @import {IconName} from "./icons.js" */
import { h, uniqueId } from "../lib/dom.js";
import { icon } from "./icons.js";
import { reportFailure, toast } from "./toast.js";

/** @typedef {{icon?: IconName, kind?: string, disabled?: boolean}} ButtonOptions `kind`: primary, danger, quiet, small. */

/**
 * Create a button. It is busy while an asynchronous action runs, and reports the action's failure.
 * @param {string} label
 * @param {() => unknown} action
 * @param {ButtonOptions} [options]
 */
export function button(label, action, options = {}) {
  const attributes = { type: "button", class: `button ${options.kind ?? ""}`, disabled: options.disabled };
  const element = h("button", attributes, options.icon && icon(options.icon), label);
  element.addEventListener("click", () => whileBusy(element, action).catch(reportFailure));
  return element;
}

/**
 * Create a button that shows only an icon.
 * @param {IconName} name
 * @param {string} label
 * @param {() => unknown} action
 * @param {ButtonOptions} [options]
 */
export function iconButton(name, label, action, options = {}) {
  const element = button("", action, { ...options, icon: name, kind: `square ${options.kind ?? "quiet"}` });
  element.ariaLabel = element.title = label;
  return element;
}

/**
 * Run an action unless the button is busy with an earlier one.
 * @param {HTMLElement} element
 * @param {() => unknown} action
 */
export async function whileBusy(element, action) {
  if (element.ariaBusy) return;
  element.ariaBusy = "true";
  try {
    await action();
  } finally {
    element.ariaBusy = null;
  }
}

/** @param {() => string} text */
export function copyButton(text) {
  return iconButton("copy", "Copy", async () => {
    if (!navigator.clipboard) throw new Error("Browsers allow copying only over HTTPS. Select the text instead.");
    await navigator.clipboard.writeText(text());
    toast("Copied");
  });
}

/** @param {Record<string, any>} [attributes] */
export function input(attributes = {}) {
  return h("input", { type: "text", autocomplete: "off", spellcheck: "false", ...attributes });
}

/** @typedef {string | [value: string, label: string]} Choice */

/**
 * @param {Choice[]} choices
 * @param {string} [chosen]
 * @param {Record<string, any>} [attributes]
 */
export function select(choices, chosen = "", attributes = {}) {
  const options = choices
    .map(pairOf)
    .map(([value, label]) => h("option", { value, selected: value === chosen }, label));
  return h("select", attributes, options);
}

/** @param {Choice} choice */
const pairOf = (choice) => (typeof choice === "string" ? [choice, choice] : choice);

/**
 * Create a row of radio buttons that looks like one control.
 * @param {string} label
 * @param {Choice[]} choices
 * @param {string} chosen
 * @param {(value: string) => void} onChange
 */
export function segmented(label, choices, chosen, onChange) {
  const name = uniqueId();
  const radios = choices.map(pairOf).map(([value, text]) => {
    const radio = h("input", { type: "radio", name, checked: value === chosen, onchange: () => onChange(value) });
    return h("label", "", radio, h("span", "", text));
  });
  return h("div", { class: "segmented", role: "radiogroup", "aria-label": label }, radios);
}

/**
 * Label a control.
 * @param {Child} label
 * @param {HTMLElement} control
 * @param {Child} [hint]
 */
export function labelled(label, control, hint) {
  control.id ||= uniqueId();
  const help = hint ? h("small", { id: uniqueId() }, hint) : null;
  if (help) control.setAttribute("aria-describedby", help.id);
  return h("div", "field", h("label", { for: control.id }, label), control, help);
}

/**
 * @param {string} label
 * @param {boolean} [checked]
 */
export function checkbox(label, checked = false) {
  const control = h("input", { type: "checkbox", checked });
  return { control, element: h("label", "checkbox", control, label) };
}

/**
 * Create a form that runs `action` instead of navigating.
 * @param {string} className
 * @param {() => unknown} action
 * @param {...Child} children
 */
export function form(className, action, ...children) {
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    action();
  };
  return h("form", { class: className, onsubmit }, ...children);
}

/**
 * Create a button that opens a list of actions.
 * @param {string} label
 * @param {(HTMLElement | false)[]} items
 */
export function menu(label, items) {
  if (!items.some(Boolean)) return null;
  const list = h("div", { class: "menu", popover: "auto", id: uniqueId(), onclick: () => list.hidePopover() }, items);
  const onclick = () => {
    const { bottom, right } = opener.getBoundingClientRect();
    list.style.top = `${bottom + 4}px`;
    list.style.left = `${Math.max(8, right - 200)}px`;
  };
  const attributes = { type: "button", class: "button square", "aria-label": label, popovertarget: list.id, onclick };
  const opener = h("button", attributes, icon("more"));
  return h("div", "", opener, list);
}
