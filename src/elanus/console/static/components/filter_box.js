/** An input for filter expressions that completes field names and functions, and shows errors in place. */

/** @import {Collection} from "../lib/schema.js" */
import { fill, h, uniqueId } from "../lib/dom.js";
import { explainFilterError } from "../lib/filter_errors.js";
import { isNumber, isText, isVector, typeLabel } from "../lib/schema.js";
import { input } from "./controls.js";
import { icon } from "./icons.js";

const SUGGESTIONS_MAX = 8;
const OPERATORS = ["and ", "or ", "not ", "in [", "like ", "is null", "is not null", "exists "];
const FUNCTIONS = [
  ...["array_contains", "array_contains_any", "array_contains_all", "array_length"],
  ...["json_contains", "json_contains_any", "json_contains_all"],
  ...["text_match", "text_match_fuzzy", "phrase_match"],
  ...["st_contains", "st_within", "st_intersects", "st_dwithin"],
];

/**
 * @param {Collection} collection
 * @param {string} initial
 */
export function filterBox(collection, initial) {
  const scalars = collection.fields.filter((field) => !isVector(field));
  const words = [
    ...scalars.map((field) => ({ text: field.name, kind: typeLabel(field) })),
    ...OPERATORS.map((text) => ({ text, kind: "operator" })),
    ...FUNCTIONS.map((name) => ({ text: `${name}(`, kind: "function" })),
  ];
  const list = h("div", { class: "suggestions", role: "listbox", id: uniqueId(), "aria-label": "Completions" });
  const problem = h("p", { class: "problem", id: uniqueId(), role: "alert" });
  const control = input({
    value: initial,
    placeholder: `Filter, such as ${example(collection)}`,
    role: "combobox",
    "aria-label": "Filter",
    "aria-autocomplete": "list",
    "aria-controls": list.id,
    "aria-describedby": problem.id,
    oninput: () => suggest(false),
    onblur: () => show([]),
    onkeydown,
  });
  /** @type {typeof words} */
  let offered = [];
  let active = -1;

  /** Return the word before the caret, or null inside a string. */
  function prefix() {
    const before = control.value.slice(0, control.selectionStart ?? 0).replace(/"(\\.|[^"\\])*"|'(\\.|[^'\\])*'/g, " ");
    return /["']/.test(before) ? null : (/\w*$/.exec(before)?.[0] ?? "");
  }

  /** @param {boolean} evenIfEmpty */
  function suggest(evenIfEmpty) {
    const typed = prefix();
    if (typed === null || !(typed || evenIfEmpty)) return show([]);
    const matches = words.filter(({ text }) => text.toLowerCase().startsWith(typed.toLowerCase()) && text !== typed);
    show(matches.slice(0, SUGGESTIONS_MAX));
  }

  /** @param {typeof words} matches */
  function show(matches, selected = -1) {
    [offered, active] = [matches, selected];
    const options = matches.map(({ text, kind }, index) => {
      /** @param {Event} event Keeps the focus in the input. */
      const onmousedown = (event) => accept(event, text);
      const attributes = { role: "option", id: `${list.id}-${index}`, "aria-selected": `${index === active}` };
      return h("div", { ...attributes, onmousedown }, h("code", "", text), h("small", "", kind));
    });
    fill(list, options);
    control.ariaExpanded = String(matches.length > 0);
    control.setAttribute("aria-activedescendant", options[active]?.id ?? "");
  }

  /**
   * @param {Event} event
   * @param {string} text
   */
  function accept(event, text) {
    event.preventDefault();
    const end = control.selectionStart ?? 0;
    control.setRangeText(text, end - (prefix()?.length ?? 0), end, "end");
    show([]);
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    if (event.key === "ArrowDown" || event.key === "ArrowUp") {
      event.preventDefault();
      if (!offered.length) suggest(true);
      const next = event.key === "ArrowDown" ? active + 1 : Math.max(active, 0) - 1 + offered.length;
      show(offered, next % offered.length);
    } else if (event.key === "Tab" && !event.shiftKey && offered.length)
      accept(event, offered[Math.max(active, 0)].text);
    else if (event.key === "Enter" && active >= 0) accept(event, offered[active].text);
    else if (event.key === "Enter" || event.key === "Escape") show([]);
  }

  show([]);
  return {
    element: h("div", "filter-box", h("div", "with-icon", icon("filter"), control, list), problem),
    value: () => control.value.trim(),
    /** @param {string} message Show this error below the input; an empty message clears it. */
    setError(message) {
      const filter = control.value.trim();
      const { text, span } = message ? explainFilterError(filter, message, collection.fields) : { text: "" };
      const position =
        span &&
        h("code", "", filter.slice(0, span[0]), h("mark", "", filter.slice(...span) || " "), filter.slice(span[1]));
      fill(problem, position, text || null);
      control.ariaInvalid = message ? "true" : null;
    },
  };
}

/** @param {Collection} collection */
function example({ fields, key }) {
  const number = fields.find((field) => isNumber(field) && field !== key);
  const text = fields.find((field) => isText(field) && field !== key);
  const clauses = [number && `${number.name} > 100`, text && `${text.name} like "a%"`].filter(Boolean);
  return clauses.join(" and ") || (isText(key) ? `${key.name} like "a%"` : `${key.name} in [1, 2, 3]`);
}
