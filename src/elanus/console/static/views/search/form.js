/** The form of the Search tab. */

/** @import {Search, Searchable, Setting} from "./request.js" */
import { button, form, input, segmented, select } from "../../components/controls.js";
import { filterBox } from "../../components/filter_box.js";
import { icon } from "../../components/icons.js";
import { fill, h, uniqueId } from "../../lib/dom.js";
import { sentenceCase } from "../../lib/format.js";
import { sourceLabel } from "../../lib/schema.js";
import { fieldsFor, LIMIT_MAX, readSearch } from "./request.js";

/**
 * @param {Searchable} source
 * @param {Search} initial
 * @param {(search: Search) => void} onSearch Called on submit, and when a setting changes.
 */
export function searchForm(source, initial, onSearch) {
  const { collection, questions } = source;
  /** @type {Record<string, string>} */
  const placeholders = {
    text: questions.size ? "Type a question, or pick one" : "Words or a question",
    vector: "[0.12, -0.4, …]",
    row: `The ${collection.key.name} of a row, to find similar ones`,
  };
  let { by } = initial;
  const suggestions = h("datalist", { id: uniqueId() });
  const text = input({
    value: initial.q,
    required: true,
    autofocus: !initial.q,
    list: suggestions.id,
    "aria-label": "Query",
  });
  const filter = filterBox(collection, initial.filter);
  const limit = input({ type: "number", min: 1, max: LIMIT_MAX, required: true, value: initial.limit });
  const rows = h("div", "settings");
  /** @type {ReturnType<typeof settingRow>[]} */
  let editors = [];
  const settings = () => editors.map((editor) => editor.value());
  const submit = () => {
    const q = text.value;
    if (q) onSearch({ by, q, filter: filter.value(), limit: limit.valueAsNumber, settings: settings() });
  };
  const toggleComparison = () => {
    const [first, second] = settings();
    showSettings(second ? [first] : [first, { ...first, fields: first.fields.slice(0, 1), weights: [1] }]);
    submit();
  };
  const compare = button("Compare", toggleComparison, { icon: "compare" });

  /** @param {Setting[]} shown */
  function showSettings(shown) {
    editors = shown.map((setting, index) =>
      settingRow(source, by, setting, shown.length > 1 ? "AB"[index] : "", submit),
    );
    fill(rows, ...editors.map((editor) => editor.element));
    fill(suggestions, by === "text" && [...questions.keys()].map((value) => h("option", { value })));
    compare.ariaPressed = String(shown.length > 1);
    text.placeholder = placeholders[by];
  }

  /** @param {string} mode */
  function changeMode(mode) {
    by = mode;
    text.value = "";
    showSettings(readSearch(source, new URLSearchParams({ by })).settings);
  }

  showSettings(initial.settings);
  const modes = Object.keys(placeholders).filter((mode) => fieldsFor(source, mode).length);
  const element = form(
    "card search-form",
    submit,
    h(
      "div",
      "toolbar query",
      segmented(
        "Search by",
        modes.map((mode) => [mode, sentenceCase(mode)]),
        by,
        changeMode,
      ),
      h("div", "with-icon", icon("search"), text, suggestions),
      h("button", "button primary", "Search"),
    ),
    h("div", "toolbar", filter.element, h("label", "inline", "Top", limit), compare),
    rows,
  );
  return { element, setFilterError: filter.setError };
}

/**
 * @param {Searchable} source
 * @param {string} by
 * @param {Setting} setting
 * @param {string} letter Names the setting in a comparison.
 * @param {() => void} onChange
 */
function settingRow(source, by, setting, letter, onChange) {
  const choices = fieldsFor(source, by).map(({ name, source: made }) => {
    const chosen = h("input", { type: "checkbox", checked: setting.fields.includes(name) });
    const value = setting.weights[setting.fields.indexOf(name)] ?? 1;
    const weight = h("input", { type: "range", min: 0, max: 1, step: 0.05, value, "aria-label": `Weight of ${name}` });
    const shown = h("span", "weight");
    const label = h(
      "label",
      "checkbox",
      chosen,
      name,
      made && h("small", { title: made.inputs.join(", ") }, sourceLabel(made)),
    );
    return { name, chosen, weight, shown, element: h("div", "choice", label, weight, shown) };
  });
  /** @type {[string, string][]} */
  const fusions = [
    ["weighted", "Fuse by score"],
    ["rrf", "Fuse by rank"],
  ];
  const fusion = select(fusions, setting.weights.length ? "weighted" : "rrf", { "aria-label": "Fusion" });
  const params = input({ class: "mono", value: setting.params, placeholder: "ef=64" });
  const active = () => choices.filter((choice) => choice.chosen.checked);
  const isWeighted = () => fusion.value === "weighted";
  const oninput = () => {
    fusion.hidden = active().length < 2;
    for (const { chosen, weight, shown } of choices) {
      weight.hidden = shown.hidden = fusion.hidden || !(isWeighted() && chosen.checked);
      fill(shown, weight.valueAsNumber.toFixed(2));
    }
  };
  oninput();
  /** @param {Event} event Enter in the parameters submits the form anyway. */
  const onchange = (event) => event.target === params || onChange();
  return {
    element: h(
      "div",
      { class: "row", role: "group", "aria-label": `Setting ${letter}`, oninput, onchange },
      letter ? h("span", "letter", letter) : h("span", "muted", "Search in"),
      choices.map((choice) => choice.element),
      fusion,
      h("label", "inline push", "Parameters", params),
    ),
    /** @returns {Setting} */
    value: () => ({
      fields: active().map((choice) => choice.name),
      weights: isWeighted() ? active().map((choice) => choice.weight.valueAsNumber) : [],
      params: params.value,
    }),
  };
}
